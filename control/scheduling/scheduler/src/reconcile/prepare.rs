//! Keeps an allocation running until the node of its replacement is ready to start that.
//!
//! The replacement is placed as usual, to find its node. If that node has not prepared it yet, the placement is taken back,
//! and a later plan makes it again on the same node.

use super::Reconciler;
use super::disrupt::Permit;
use super::slots::EmptySlot;
use crate::feasibility::may_run;
use crate::gate::{Availability, heir_of};
use crate::placement::PlacementRequest;
use cluster_state::{PlacementFailure, PlannedPreparation};
use model::alloc::preparation::{Preparation, PreparationState, Replacement};
use model::{AllocId, Allocation, Job, NodeId, TaskGroup};
use std::collections::{BTreeMap, BTreeSet};

/// The plan as it was before a replacement was placed.
#[must_use]
pub(super) struct Attempt {
    placements: usize,
    failures: BTreeMap<String, PlacementFailure>,
    queued: BTreeMap<String, u32>,
}

impl<'a> Reconciler<'_, 'a> {
    /// Releases the slot, so that the allocation does not count against its successor in the quota, in spreads and in
    /// `distinct_hosts`.
    pub(super) fn begin_replacement(&mut self, old: &Allocation) -> Attempt {
        self.proposed.release_slot(old);
        self.last_placed_on = None;
        Attempt {
            placements: self.plan.placements.len(),
            failures: self.plan.failures.clone(),
            queued: self.plan.queued.clone(),
        }
    }

    pub(super) fn forget_failures_of(&mut self, attempt: &Attempt) {
        self.plan.failures.clone_from(&attempt.failures);
        self.plan.queued.clone_from(&attempt.queued);
    }

    /// Stops the allocation if its successor is prepared. One that was not placed waits for the room on the allocation's own
    /// node. Returns whether the slot is in transition.
    pub(super) fn finish_replacement(&mut self, attempt: Attempt, permit: Permit<'_>, job: &Job, reason: &str) -> bool {
        let old = permit.alloc();
        let node = self.last_placed_on.unwrap_or(old.node_id);
        let state = job.group(&old.group).map_or(PreparationState::Ready, |group| self.prepare(old, job, group, node));
        if state == PreparationState::Ready {
            self.stop_for_successor(permit, reason);
            return true;
        }

        // The successor keeps its room during this plan, so that those of other slots are spread as usual.
        self.plan.placements.truncate(attempt.placements);
        self.forget_failures_of(&attempt);
        match self.last_placed_on {
            None => self.proposed.hold_slot(old),
            Some(node) if node != old.node_id => self.proposed.count_on_node(old),
            Some(_) => {}
        }
        state == PreparationState::Pending
    }

    /// Takes back the successor that was just placed beside `old`, unless it is prepared. So one that cannot start fails its
    /// deployment or its drain at once.
    pub(super) fn keep_if_prepared(&mut self, old: &Allocation, job: &Job) -> PreparationState {
        let node = self.last_placed_on.unwrap_or(old.node_id);
        let state = job.group(&old.group).map_or(PreparationState::Ready, |group| self.prepare(old, job, group, node));
        if state != PreparationState::Ready {
            self.plan.placements.pop();
        }
        state
    }

    /// The healthy allocations of `removed` groups whose heirs would find no node even after all of those have ended.
    pub(super) fn without_room_for_heirs(
        &mut self,
        removed: &[&Allocation],
        running: &[&Allocation],
    ) -> BTreeSet<AllocId> {
        let mut kept = BTreeSet::new();
        let job = self.spec;
        if removed.is_empty() || job.kind.is_batch() {
            return kept;
        }
        for old in removed {
            self.proposed.release_slot(old);
            self.proposed.free_resources(old);
        }

        let filled: BTreeSet<_> = running.iter().map(|alloc| (alloc.group.as_str(), alloc.slot)).collect();
        let mut requests = BTreeMap::new();
        for old in removed.iter().filter(|old| old.is_healthy()) {
            let Some((heir, slot)) = heir_of(job, old, &|group| self.regional.slots(group)) else { continue };
            let request = requests.entry(&heir.name).or_insert_with(|| self.request(job, heir));
            let has_room = if job.kind.is_system() {
                let is_wanted = self.proposed.node(old.node_id).is_some_and(|node| may_run(job, heir, node));
                let is_there = |other: &&Allocation| other.node_id == old.node_id && other.group == heir.name;
                !is_wanted || running.iter().any(is_there) || request.accepts(&self.proposed, old.node_id)
            } else {
                let empty = EmptySlot { slot, last: None, reschedules: 0, avoid: None, pinned_node: None };
                request.select_slot(slot);
                request.restrict_to(self.nodes_with_data(job, &heir.name, &empty));
                slot >= self.regional.slots(heir)
                    || filled.contains(&(heir.name.as_str(), slot))
                    || request.find(&self.proposed, &empty, &mut self.random(heir, slot.into())).is_ok()
            };
            if !has_room && !self.is_past_drain_deadline(old) {
                kept.insert(old.id);
            }
        }

        for old in removed {
            self.proposed.reclaim_resources(old);
            self.proposed.hold_slot(old);
        }
        kept
    }

    /// Whether an allocation of a renamed group may stop. Its own node tries the group that takes over.
    pub(super) fn is_heir_prepared(&mut self, old: &Allocation) -> bool {
        let job = self.spec;
        match self.heir_of(old).zip(self.proposed.node(old.node_id)) {
            Some((heir, node)) if old.job.group(&heir.name).is_none() && may_run(job, heir, node) => {
                self.prepare(old, job, heir, node.id) == PreparationState::Ready
            }
            _ => true,
        }
    }

    /// Whether an allocation may stop so that a later plan places it anew.
    pub(super) fn is_reschedule_prepared(&mut self, old: &'a Allocation) -> bool {
        let Some(group) = old.task_group().filter(|_| self.prepares) else { return true };
        let mut node = old.node_id;
        if !old.job.kind.is_system() && group.volumes.is_empty() && self.claims_of(&old.job, group, old.slot).is_empty()
        {
            self.proposed.release_slot(old);
            let mut request = self.request(&old.job, group);
            let empty = EmptySlot { slot: old.slot, last: Some(old), reschedules: 0, avoid: None, pinned_node: None };
            let empty = self.follow_preparation(&request, &empty, &old.job);
            let found = request.find(&self.proposed, &empty, &mut self.random(group, old.slot.into()));
            node = found.map_or(node, |placement| placement.node.id);
            self.proposed.hold_slot(old);
        }

        // No other node can take it, and its own takes nothing now.
        let is_closed = |own: &model::Node| !own.is_schedulable() && old.needs_preparation(&old.job, group, own);
        let is_tied = group.volumes.is_empty() || group.host_volumes().next().is_some();
        if is_tied && self.proposed.node(node).is_some_and(is_closed) {
            self.follow_up_at(self.now.plus(Preparation::RETRY_DELAY));
            return false;
        }
        self.prepare(old, &old.job, group, node) == PreparationState::Ready
    }

    /// Directs a slot to the node that was asked to prepare it, or away from one that has failed to.
    pub(super) fn follow_preparation<'e>(
        &self,
        request: &PlacementRequest<'a>,
        empty: &EmptySlot<'e>,
        job: &Job,
    ) -> EmptySlot<'e> {
        let mut empty = *empty;
        let known = empty.last.filter(|last| !last.ended_by_itself()).and_then(|last| last.preparation.as_deref());
        if let Some(known) = known.filter(|known| known.target.job_version == job.version) {
            let node = known.target.node_id;
            if known.state == PreparationState::Failed {
                empty.avoid = empty.avoid.or(Some(node));
            } else if known.state_at(self.now).is_some() && request.accepts(&self.proposed, node) {
                empty.pinned_node = empty.pinned_node.or(Some(node));
            }
        }
        empty
    }

    /// Asks the node to prepare the replacement, unless that is unnecessary or has been done.
    fn prepare(&mut self, old: &Allocation, job: &Job, group: &TaskGroup, node_id: NodeId) -> PreparationState {
        let node = self.proposed.node(node_id).filter(|node| self.prepares && node.is_schedulable());
        if !node.is_some_and(|node| old.needs_preparation(job, group, node)) || self.is_past_drain_deadline(old) {
            return PreparationState::Ready;
        }

        // After a failure, another node is asked only after the pause, too.
        let target = Replacement {
            node_id,
            job_version: job.version,
            group: group.name.clone(),
            is_rebalancing: self.rebalance_allocs.contains(&old.id),
        };
        let known = old.preparation.as_deref().filter(|known| known.target.job_version == job.version);
        match known.and_then(|known| Some((known, known.state_at(self.now)?))) {
            Some((known, PreparationState::Failed)) => {
                self.follow_up_at(known.changed_at.plus(Preparation::RETRY_DELAY));
                return PreparationState::Failed;
            }
            Some((known, PreparationState::Ready)) if known.target == target => return PreparationState::Ready,
            Some((known, _)) if known.target == target => {}
            _ => self.plan.preparations.push(PlannedPreparation { alloc_id: old.id, target }),
        }
        // No more are prepared at once than may stop at once.
        self.gate.take(old.id, Availability::Stopping);
        PreparationState::Pending
    }
}
