//! Keeps an instance on the nodes that have its data, and paces the moves of a group's volumes.

use super::Reconciler;
use crate::deployment::watcher::healthy_since;
use crate::feasibility::may_run;
use crate::reconcile::slots::EmptySlot;
use cluster_state::StickyClaim;
use cluster_state::volume::sticky_claim::binding_claims;
use model::job::data::{DISK_CACHE, IMAGE_VOLUMES};
use model::{AllocId, Allocation, DesiredStatus, Job, Node, NodeId, TaskGroup, Timestamp, VOLUME_MOVING};
use std::collections::BTreeSet;

impl<'a> Reconciler<'_, 'a> {
    /// The nodes that have the slot's data, when it is to run `job`. `None` if it has none yet.
    pub(super) fn nodes_with_data(&self, job: &Job, group: &str, empty: &EmptySlot<'_>) -> Option<BTreeSet<NodeId>> {
        let group = job.group(group).filter(|_| !job.kind.is_system())?;
        let of_claims = self.claims_of(job, group, empty.slot).into_iter().map(|claim| self.nodes_of(claim));
        of_claims.reduce(|so_far, next| &so_far & &next).or_else(|| {
            let last = empty.last?;
            let node = self.proposed.node(last.node_id)?;
            // Neither a volume that has only now become sticky, nor the disk of an instance that sleeps, has a claim.
            let has_disk = last.is_asleep_with_data() && is_tied_to_disk(group) && node.is_in_service();
            (has_disk || used_without_claim(last, group)).then(|| BTreeSet::from([node.id]))
        })
    }

    pub(super) fn claims_of(&self, job: &Job, group: &TaskGroup, slot: u32) -> Vec<&'a StickyClaim> {
        // The claims are ordered by slot.
        let claims = self.sticky_claims;
        let of_slot = &claims[claims.partition_point(|claim| claim.slot < slot)..];
        binding_claims(&of_slot[..of_slot.partition_point(|claim| claim.slot == slot)], job, group, slot)
    }

    /// Where the last job with one of the slot's volumes has left its data. This is only a preference, because unrelated
    /// jobs may use the same name, and must not wait for that node.
    pub(super) fn node_of_abandoned_data(&self, group: &TaskGroup, empty: &EmptySlot<'_>) -> Option<NodeId> {
        if self.abandoned_claims.is_empty() || empty.last.is_some() {
            return None;
        }
        let volumes = group.claimed_volumes(empty.slot);
        let claims = self.abandoned_claims.iter();
        let claims = claims.filter(|claim| claim.slot == empty.slot && volumes.contains(&claim.volume));
        claims.max_by_key(|claim| claim.created_at_index).map(|claim| claim.node_id)
    }

    fn nodes_of(&self, claim: &StickyClaim) -> BTreeSet<NodeId> {
        let holder = self.proposed.node(claim.node_id);
        let mut nodes = BTreeSet::new();
        if !claim.share.is_empty() || holder.is_some_and(|holder| holder.share_of(&claim.volume).is_some()) {
            let sharing = self.proposed.state.nodes().filter(|node| claim.is_shared_with(holder, node));
            nodes.extend(sharing.map(|node| node.id));
        }
        if !holder.is_some_and(|holder| is_volume_replaced(claim, holder) || holder.has_wrong_directory(&claim.volume))
        {
            nodes.insert(claim.node_id);
        }
        nodes
    }

    /// Whether the group's instances have to end before their successors start.
    pub(super) fn has_one_writer(&self, group: &TaskGroup) -> bool {
        let of_images = self.sticky_claims.iter().filter(|claim| claim.volume == IMAGE_VOLUMES);
        let has_image_data =
            || of_images.clone().any(|claim| self.claims_of(self.spec, group, claim.slot).contains(claim));
        !self.job.kind.is_system() && (group.has_one_writer() || has_image_data())
    }

    /// The predecessor whose images have `VOLUME`s that it may yet write to as it stops, as Redis does. Its successor inherits
    /// them if that starts on the same node, and only afterwards.
    pub(super) fn leaves_image_volumes<'e>(&self, group: &TaskGroup, empty: &EmptySlot<'e>) -> Option<&'e Allocation> {
        let stops_first = !self.moves_start_first(group) && group.update.is_none_or(|policy| policy.canary == 0);
        let last = empty.last.filter(|last| last.has_image_volumes() && last.image_volumes().is_some());
        last.filter(|last| stops_first || last.desired == DesiredStatus::Stop || !last.is_live())
    }

    /// See [`Allocation::image_volumes`].
    pub(super) fn inherited_image_volumes(
        &self,
        group: &TaskGroup,
        empty: &EmptySlot<'_>,
        new: &Allocation,
    ) -> Option<AllocId> {
        new.image_volumes()?;
        // The allocations of a system job follow each other on their node, and have no claims.
        if new.job.kind.is_system() {
            return empty.last.filter(|last| last.has_image_volumes())?.image_volumes();
        }
        if new.is_canary() {
            return None;
        }
        let mut claims = self.claims_of(&new.job, group, empty.slot).into_iter();
        let claimed = claims.find(|claim| claim.volume == IMAGE_VOLUMES).map(|claim| claim.alloc_id);
        // What was written to, and has no claim, has been given up.
        let last = self.leaves_image_volumes(group, empty);
        let unwritten = last.filter(|last| last.node_id == new.node_id && !last.has_written_image_volumes());
        claimed.or(unwritten.and_then(Allocation::image_volumes))
    }

    /// The node on which an update has to stay even without a claim, because the allocation has written to a dynamic volume
    /// there. A version that may not run on that node leaves the data on purpose. What an image's `VOLUME` gets at
    /// the stop would be claimed, though, and no instance would run.
    pub(super) fn node_of_data(&mut self, old: &Allocation) -> Option<NodeId> {
        let node = self.proposed.node(old.node_id).filter(|node| node.status.is_reachable())?;
        let keeps_data = if may_run(&self.job, self.job.group(&old.group)?, node) {
            old.has_data_on(node) && self.updated(old).has_data_on(node)
        } else {
            old.awaits_first_write(self.now) && self.updated(old).image_volumes().is_some()
        };
        (keeps_data && !self.is_past_drain_deadline(old)).then_some(old.node_id)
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

fn is_tied_to_disk(group: &TaskGroup) -> bool {
    group.disk_sticky && !group.disk_migrate && !group.is_cache(DISK_CACHE)
}

fn used_without_claim(last: &Allocation, group: &TaskGroup) -> bool {
    let mut unclaimed = last.task_group().into_iter().flat_map(TaskGroup::host_volumes).filter(|old| !old.sticky);
    unclaimed.any(|old| group.host_volumes().any(|new| new.sticky && new.source == old.source))
}
