//! The assignment of probers to nodes. Nodes form a ring ordered by a hash of their ids, and each
//! is probed by the next few. So every node sends and receives the same small number of probes,
//! however many nodes there are, and neighbours in a rack are usually not neighbours in the ring.

use model::{NodeId, NodeStatus};

/// Number of peers that probe a node; odd, so that there is always a majority.
pub const PROBERS: usize = 3;

/// The nodes that take part in probing, in ring order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ring {
    /// Sorted by hash; the flag tells whether the node can probe others.
    members: Vec<(u64, NodeId, bool)>,
    /// The places of those that can. Few may be left of thousands, far from each other.
    prober_indices: Vec<usize>,
}

impl Ring {
    /// Builds the ring from all nodes that are neither down nor initializing. A disconnected node
    /// is probed but does not count as a prober; otherwise nodes that were lost together with their
    /// probers would be probed by nobody.
    pub fn new(nodes: impl IntoIterator<Item = (NodeId, NodeStatus)>) -> Ring {
        let is_member = |status| !matches!(status, NodeStatus::Down | NodeStatus::Initializing);
        let members = nodes.into_iter().filter(|(_, status)| is_member(*status));
        let mut places: Vec<_> = members.map(|(id, status)| (position(id), id, status.is_reachable())).collect();
        places.sort_unstable();
        places.dedup_by_key(|member| member.1);
        let prober = (0..places.len()).filter(|at| places[*at].2).collect();
        Ring { members: places, prober_indices: prober }
    }

    /// The nodes that `own` has to probe: those for which it is among the next [`PROBERS`] able nodes.
    pub fn targets(&self, own: NodeId) -> Vec<NodeId> {
        let Some(at) = self.find(own) else { return Vec::new() };
        let mut passed = 0;
        let before = (1..self.members.len()).map(|n| self.members[(at + self.members.len() - n) % self.members.len()]);
        let not_enough = |member: &(u64, NodeId, bool)| {
            let is_target = passed < PROBERS;
            passed += usize::from(member.2);
            is_target
        };
        before.take_while(not_enough).map(|member| member.1).collect()
    }

    /// The nodes that probe `node`.
    pub fn probers(&self, node: NodeId) -> Vec<NodeId> {
        let Some(at) = self.find(node) else { return Vec::new() };
        let (before, after) = self.prober_indices.split_at(self.prober_indices.partition_point(|prober| *prober <= at));
        let others = after.iter().chain(before).filter(|prober| **prober != at);
        others.take(PROBERS).map(|prober| self.members[*prober].1).collect()
    }

    pub fn len(&self) -> usize {
        self.members.len()
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    fn find(&self, node: NodeId) -> Option<usize> {
        let key = (position(node), node);
        self.members.binary_search_by_key(&key, |(member, id, _)| (*member, *id)).ok()
    }
}

/// The position of a node: the finalizer of splitmix64 over both halves of its id.
fn position(id: NodeId) -> u64 {
    let bits = id.0.as_u128();
    let mix = |seed: u64| {
        let z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    mix(bits as u64 ^ mix((bits >> 64) as u64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn ids(count: u128) -> Vec<NodeId> {
        (1..=count).map(NodeId::from_random).collect()
    }

    fn ring(count: u128) -> Ring {
        Ring::new(ids(count).into_iter().map(|id| (id, NodeStatus::Ready)))
    }

    #[test]
    fn every_node_probes_and_is_probed_by_the_same_number() {
        for count in [2, 3, 4, 5, 100, 5000] {
            let ring = ring(count);
            let expected = PROBERS.min(count as usize - 1);
            let mut probed: BTreeMap<NodeId, usize> = BTreeMap::new();
            for own in ids(count) {
                let targets = ring.targets(own);
                assert_eq!(targets.len(), expected);
                assert!(!targets.contains(&own));
                for target in targets {
                    assert!(ring.probers(target).contains(&own), "both sides see the same circle");
                    *probed.entry(target).or_default() += 1;
                }
            }
            assert!(probed.values().all(|times| *times == expected), "{count}");
        }
    }

    #[test]
    fn removing_a_node_affects_only_its_neighbours() {
        let all = ring(1000);
        let without = ring(999);
        let changed = ids(999).into_iter().filter(|id| all.targets(*id) != without.targets(*id)).count();
        assert!(changed <= PROBERS, "{changed}");
        assert!(ring(1).targets(ids(1)[0]).is_empty());
        assert!(Ring::default().targets(ids(1)[0]).is_empty());
    }

    #[test]
    fn the_disconnected_are_probed_and_probe_nobody() {
        let status = |n: usize| if n.is_multiple_of(3) { NodeStatus::Ready } else { NodeStatus::Disconnected };
        let nodes: Vec<_> = ids(60).into_iter().enumerate().map(|(n, id)| (id, status(n))).collect();
        let ring = Ring::new(nodes.clone());
        for (id, _) in &nodes {
            let probers = ring.probers(*id);
            assert_eq!(probers.len(), PROBERS);
            for (other, status) in &nodes {
                let is_target = *status == NodeStatus::Ready && ring.targets(*other).contains(id);
                assert_eq!(is_target, probers.contains(other));
            }
        }
    }
}
