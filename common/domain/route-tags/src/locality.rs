//! `mesh.node = "prefer"`: how much of its traffic a node keeps for its own instances, and where it sends the rest.
//!
//! The nodes that have instances trade traffic among themselves, so that together they send each instance what they would
//! without the preference. Other nodes take no part. So the result is right however much arrives at those, be they drained
//! or behind no load balancer.

use model::service::balancing::prefers_node;
use model::{Instance, InstanceNetwork, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A part of a node's traffic that is only a rounding error.
const NEGLIGIBLE: f64 = 1e-9;

/// The node that prefers an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PreferredBy {
    ThisNode,
    /// The number only tells nodes apart.
    OtherNode(u64),
}

impl PreferredBy {
    /// `None` if the instance does not ask for it, or does not run on its node.
    pub fn of(instance: &Instance, this_node: NodeId) -> Option<Self> {
        if instance.network == InstanceNetwork::External || !prefers_node(&instance.meta) {
            return None;
        }
        let (high, low) = instance.node_id.0.as_u64_pair();
        Some(if instance.node_id == this_node { Self::ThisNode } else { Self::OtherNode(high ^ low) })
    }
}

/// The part of this node's traffic that goes to each instance, given their fair shares in any unit. `None` if the node has
/// no instance with a share, and so goes by the fair shares.
pub fn local_shares(instances: &[(f64, Option<PreferredBy>)]) -> Option<Vec<f64>> {
    let mut by_node: BTreeMap<PreferredBy, f64> = BTreeMap::new();
    for (share, node) in instances {
        if let Some(node) = node.filter(|_| *share > 0.0) {
            *by_node.entry(node).or_default() += share;
        }
    }
    let own_share = *by_node.get(&PreferredBy::ThisNode)?;

    // The same amount arrives at each of these nodes. One keeps it all, unless its instances are due less.
    let arrivals = instances.iter().map(|(share, _)| share).sum::<f64>() / by_node.len() as f64;
    let excess = beyond_rounding(1.0 - own_share / arrivals);

    // An instance has room for the part of its share that its own node does not supply.
    let mut rooms = Vec::with_capacity(instances.len());
    for (share, node) in instances {
        let supplied = node.and_then(|node| by_node.get(&node)).map_or(0.0, |node_share| arrivals / node_share);
        rooms.push(share * beyond_rounding(1.0 - supplied));
    }
    let total_room = rooms.iter().sum::<f64>().max(f64::MIN_POSITIVE);

    let shares = instances.iter().zip(rooms).map(|((share, node), room)| match node {
        Some(PreferredBy::ThisNode) => (1.0 - excess) * share / own_share,
        _ => excess * room / total_room,
    });
    Some(shares.collect())
}

fn beyond_rounding(part: f64) -> f64 {
    if part > NEGLIGIBLE { part } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Option<PreferredBy> = Some(PreferredBy::ThisNode);
    const SECOND: Option<PreferredBy> = Some(PreferredBy::OtherNode(2));
    const THIRD: Option<PreferredBy> = Some(PreferredBy::OtherNode(3));

    #[test]
    fn only_the_excess_leaves_and_only_for_instances_with_room() {
        assert_eq!(local_shares(&[(0.1, HERE), (0.1, SECOND), (0.1, THIRD)]), Some(vec![1.0, 0.0, 0.0]));
        assert_eq!(local_shares(&[(1.0, HERE), (2.0, SECOND), (3.0, THIRD)]), Some(vec![0.5, 0.0, 0.5]));
        assert_eq!(local_shares(&[(1.0, HERE), (3.0, None)]), Some(vec![0.25, 0.75]));
    }

    #[test]
    fn a_node_without_a_serving_instance_has_no_preference() {
        assert_eq!(local_shares(&[(0.0, HERE), (1.0, SECOND), (1.0, THIRD)]), None);
        assert_eq!(local_shares(&[]), None);
    }
}
