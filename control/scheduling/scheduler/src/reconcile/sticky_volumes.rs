//! Keeps an instance on the node that has its sticky volumes, and paces the moves of a group's volumes.

use super::Reconciler;
use crate::deployment::watcher::healthy_since;
use crate::feasibility::may_run;
use crate::reconcile::slots::EmptySlot;
use cluster_state::volume::sticky_claim::binding_claims;
use cluster_state::{ClaimedNode, StickyClaim};
use model::{Allocation, DesiredStatus, Job, Node, NodeId, TaskGroup, Timestamp, VOLUME_MOVING};
use std::collections::BTreeSet;

impl Reconciler<'_, '_> {
    /// Where the slot has to be placed for its data, when it is to run `job`.
    pub(super) fn node_with_data(&self, job: &Job, group: &str, empty: &EmptySlot<'_>) -> ClaimedNode {
        let Some(group) = job.group(group).filter(|group| has_sticky_volume(group) && !job.kind.is_system()) else {
            return ClaimedNode::Any;
        };

        // The claims are ordered by slot.
        let claims = self.sticky_claims;
        let of_slot = &claims[claims.partition_point(|claim| claim.slot < empty.slot)..];
        let of_slot = &of_slot[..of_slot.partition_point(|claim| claim.slot == empty.slot)];
        let binding = binding_claims(of_slot, job, group, empty.slot);

        // Another volume under the claimed name does not have the slot's data, so no node will do.
        let is_replaced =
            |claim: &StickyClaim| self.proposed.node(claim.node_id).is_some_and(|node| is_volume_replaced(claim, node));
        if binding.iter().copied().any(is_replaced) {
            return ClaimedNode::None;
        }

        match ClaimedNode::of(binding) {
            // A volume that has only now become sticky has no claim yet, but it has the data of the last allocation.
            ClaimedNode::Any => self.node_of_last(empty.last.filter(|last| used_without_claim(last, group))),
            claimed => claimed,
        }
    }

    /// The node on which an update has to stay even without a claim, because the allocation has written to a dynamic volume
    /// there. A version that may not run on that node leaves the data on purpose.
    pub(super) fn node_of_data(&mut self, old: &Allocation) -> Option<NodeId> {
        let node = self.proposed.node(old.node_id).filter(|node| node.status.is_reachable())?;
        let keeps_data = old.has_data_on(node)
            && self.updated(old).has_data_on(node)
            && may_run(&self.job, self.job.group(&old.group)?, node);
        (keeps_data && !self.is_past_drain_deadline(old)).then_some(old.node_id)
    }

    /// The node of the slot's last allocation, or any node if that one is not known any more.
    fn node_of_last(&self, last: Option<&Allocation>) -> ClaimedNode {
        let node = last.and_then(|last| self.proposed.node(last.node_id));
        node.map_or(ClaimedNode::Any, |node| ClaimedNode::Only(node.id))
    }
}

/// Whether the node now has another volume under the name of the claimed one.
pub fn is_volume_replaced(claim: &StickyClaim, node: &Node) -> bool {
    let offered = node.inventory.dynamic_volumes.get(&claim.volume);
    claim.volume_id.zip(offered).is_some_and(|(claimed, offered)| claimed != offered.id)
}

/// Whether `migrate` allows stopping the allocation for the move of its volume. `allocs` are those of its job. A slot that
/// such a move has stopped counts until its successor has been healthy for `min_healthy_time`.
pub fn may_stop_for_move(group: &TaskGroup, alloc: &Allocation, allocs: &[&Allocation], now: Timestamp) -> bool {
    let is_sibling =
        |other: &&&Allocation| other.group == group.name && other.slot != alloc.slot && other.slot < group.count;
    let stopped = allocs.iter().filter(is_sibling).filter(|other| other.desired_description == VOLUME_MOVING);
    let mut moving: BTreeSet<u32> = stopped.map(|other| other.slot).collect();
    for successor in allocs.iter().filter(is_sibling).filter(|other| other.desired == DesiredStatus::Run) {
        let since = healthy_since(successor, group.migrate.health_check);
        if since.is_some_and(|since| since.unless_future(now).plus(group.migrate.min_healthy_time) <= now) {
            moving.remove(&successor.slot);
        }
    }

    // Stopping an unhealthy allocation takes nothing out of service.
    !alloc.is_healthy() || moving.len() < group.migrate.max_parallel.max(1) as usize
}

fn has_sticky_volume(group: &TaskGroup) -> bool {
    group.volumes.iter().any(|volume| volume.sticky)
}

fn used_without_claim(last: &Allocation, group: &TaskGroup) -> bool {
    let mut unclaimed = last.task_group().into_iter().flat_map(TaskGroup::host_volumes).filter(|old| !old.sticky);
    unclaimed.any(|old| group.host_volumes().any(|new| new.sticky && new.source == old.source))
}
