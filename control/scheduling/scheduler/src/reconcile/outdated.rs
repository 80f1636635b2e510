//! Brings the allocations of older versions to the newest one: in place or by a replacement, at once or one by one.

use super::disrupt::Permit;
use super::job_diff::{GroupChange, group_change};
use super::slots::{EmptySlot, Refill, Slot};
use super::{GroupPlan, GroupSlots, REPLACED, Reconciler, count_slots, is_healthy};
use crate::deployment::stage::Stage;
use crate::feasibility::Feasibility;
use crate::gate::Disruption;
use crate::placement::PlacementRequest;
use model::alloc::preparation::PreparationState;
use model::{AllocId, Allocation, DesiredStatus, NodeStatus, TaskGroup, UpdateOrder};
use std::collections::BTreeSet;
use std::sync::Arc;

/// How an allocation gets to the newest version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Update {
    /// It keeps running, and takes the new version at once.
    Immediate,
    /// It keeps running, but the new version may take it out of service. So it waits for its turn in the rollout.
    Rolled,
    Replaced,
}

impl<'a> Reconciler<'_, 'a> {
    /// Decides how an allocation gets to the newest version; `None` if it already has it.
    pub(super) fn change_of(&mut self, feasibility: &Feasibility<'_>, alloc: &Allocation) -> Option<Update> {
        if alloc.job.version == self.job.version {
            return None;
        }

        // The allocation keeps running only if its processes can stay as they are, and the new version allows its node.
        let keeps_running = match group_change(&alloc.job, &self.job, &alloc.group) {
            GroupChange::InPlace => true,
            GroupChange::Resized => self.proposed.can_resize(alloc, &self.updated(alloc)),
            GroupChange::Destructive => false,
        };
        let node = self.proposed.node(alloc.node_id).filter(|node| keeps_running && feasibility.allows_existing(node));
        let Some(node) = node else { return Some(Update::Replaced) };

        if !self.job.gates_update_from(&alloc.job, &alloc.group) {
            return Some(Update::Immediate);
        }
        // If the node confirms no update, only a new allocation can show that the version works.
        if !node.verifies_reloads() {
            return Some(Update::Replaced);
        }
        self.rolled_in_place.insert(alloc.id);
        Some(Update::Rolled)
    }

    /// The allocation as it will be with the newest version.
    pub(super) fn updated(&self, alloc: &Allocation) -> Allocation {
        Allocation { job: Arc::clone(&self.job), ..alloc.clone() }
    }

    /// Counts, for a dry run, what the whole rollout will do to these allocations.
    pub(super) fn count_outdated(&mut self, group: &TaskGroup, outdated: &[&Allocation], stage: Stage) {
        let is_rolled = |alloc: &&&Allocation| stage == Stage::Rolling && self.rolled_in_place.contains(&alloc.id);
        let in_place = outdated.iter().filter(is_rolled).count() as u32;
        let changes = self.changes(&group.name);
        changes.in_place += in_place;
        changes.destructive += outdated.len() as u32 - in_place;
    }

    pub(super) fn place_canaries(&mut self, plan: &mut GroupPlan<'_, 'a>, wanted: u32) {
        let placed = plan.slots.slots.iter().filter(|slot| slot.current.is_some_and(Allocation::is_canary)).count();
        let missing = (wanted as usize).saturating_sub(placed);
        self.changes(&plan.group.name).canary = missing as u32;
        for old in outdated_alone(plan.slots).take(missing).collect::<Vec<_>>() {
            plan.slots.slots[old.slot as usize].busy = self.replace(plan, old, Replacement::Canary);
        }

        // If the old version keeps failing, no allocation of it may come for the canaries to stand beside.
        let has_nothing_old = plan.slots.slots.iter().all(|slot| slot.outdated.is_none() && !slot.busy);
        if has_nothing_old && !self.plan.failures.contains_key(&plan.group.name) {
            let empty = (0..).zip(&plan.slots.slots).filter(|(_, slot)| slot.is_empty()).map(|(number, _)| number);
            for slot in empty.take(missing).collect::<Vec<u32>>() {
                plan.slots.slots[slot as usize].busy = self.place_canary_alone(plan, slot);
            }
        }
    }

    fn place_canary_alone(&mut self, plan: &mut GroupPlan<'_, 'a>, slot: u32) -> bool {
        let job = self.job.clone();
        match self.history.refill(slot, plan.last.get(&slot).copied(), &job) {
            Refill::Now(empty) => {
                self.place(plan.request, plan.group, &empty, &job, self.membership(plan.update, true))
            }
            Refill::NotBefore(time) => {
                self.follow_up_at(time);
                false
            }
            Refill::Never => false,
        }
    }

    /// Takes the next step of the rollout, as far as `max_parallel` and the gate allow.
    pub(super) fn roll_out(&mut self, plan: &mut GroupPlan<'_, 'a>) {
        let (mut healthy, unhealthy): (Vec<_>, Vec<_>) =
            outdated_alone(plan.slots).partition(|alloc| alloc.is_healthy());
        // The gate lets no other one go before those whose nodes cannot confirm them.
        healthy.sort_by_key(|alloc| {
            self.proposed.node(alloc.node_id).is_some_and(|node| node.status != NodeStatus::Suspect)
        });
        let limit = count_slots(plan.slots, |alloc| is_healthy(alloc, plan.update))
            .replace_limit(plan.update.max_parallel, unhealthy.len());
        for old in unhealthy.into_iter().take(limit.unhealthy).chain(healthy.into_iter().take(limit.healthy)) {
            let Some(is_busy) = self.roll_slot(plan, old) else { break };
            plan.slots.slots[old.slot as usize].busy = is_busy;
        }
    }

    /// Returns whether the slot is changed, or `None` if the gate is closed.
    fn roll_slot(&mut self, plan: &mut GroupPlan<'_, 'a>, old: &'a Allocation) -> Option<bool> {
        // A start-first group does not risk its only allocation even in an update in place. By default, that is thought
        // risky only if the checks change.
        let is_in_place = self.rolled_in_place.contains(&old.id);
        let is_asked_for = plan.group.starts_first();
        let is_risky = is_asked_for || old.task_group().is_some_and(|before| plan.group.changes_checks_of(before));
        let needs_successor = !is_in_place || (plan.slots.slots.len() == 1 && is_risky);

        // A start-first replacement stops nothing yet, so it needs no permit.
        if plan.update.order == UpdateOrder::StartFirst && old.is_healthy() && needs_successor {
            let failures = self.plan.failures.clone();
            let queued = self.plan.queued.clone();
            let is_placed = self.replace(plan, old, Replacement::StartFirst);
            // If nothing was queued, room is not lacking: the successor is placed, or the reschedule policy holds it.
            if self.plan.queued == queued || (is_asked_for && !is_in_place) || self.surplus_makes_room(plan) {
                return Some(is_placed);
            }
            // If all nodes are down or draining, the update waits for one, as a replacement would.
            if is_in_place && !self.lacks_room(plan.group) && !self.would_fit_without(plan.request, plan.group, old) {
                return Some(false);
            }
            self.plan.failures = failures;
            self.plan.queued = queued;
        }

        let permit = self.ask_gate(old, Disruption::Update)?;
        if is_in_place {
            self.roll_in_place(permit);
            return Some(true);
        }
        Some(self.replace(plan, old, Replacement::StopFirst(permit)))
    }

    /// Whether a successor will fit once an allocation has ended that is stopping because the group was scaled down.
    fn surplus_makes_room(&mut self, plan: &GroupPlan<'_, 'a>) -> bool {
        let stopped_now: BTreeSet<AllocId> = self.plan.stops.iter().map(|stop| stop.alloc_id).collect();
        let is_ending = |alloc: &&Allocation| {
            let is_surplus = alloc.group == plan.group.name && alloc.slot as usize >= plan.slots.slots.len();
            let is_stopped = alloc.desired == DesiredStatus::Stop || stopped_now.contains(&alloc.id);
            let will_report = self.proposed.node(alloc.node_id).is_some_and(|node| node.status == NodeStatus::Ready);
            is_surplus && is_stopped && alloc.is_live() && will_report
        };
        let ending: Vec<&Allocation> = self.history.allocs().filter(is_ending).collect();
        ending.into_iter().any(|alloc| self.would_fit_without(plan.request, plan.group, alloc))
    }

    /// Replaces an outdated allocation. Returns whether its successor was placed or, if it fits
    /// only after the old one has ended, whether the old one is being stopped.
    fn replace(&mut self, plan: &mut GroupPlan<'_, 'a>, old: &'a Allocation, how: Replacement<'_>) -> bool {
        // If a replacement was already tried in this slot and failed, the usual reschedule delay applies.
        let tried = plan.last.get(&old.slot).copied().filter(|tried| tried.id != old.id);
        let (reschedules, avoid) = match self.history.refill(old.slot, tried, &self.job) {
            Refill::NotBefore(time) => {
                self.follow_up_at(time);
                return false;
            }
            Refill::Now(empty) => (empty.reschedules, empty.avoid),
            Refill::Never => return false,
        };

        // A canary or a start-first successor is placed beside the old allocation, which keeps its slot.
        let job = self.job.clone();
        let membership = self.membership(plan.update, matches!(how, Replacement::Canary));
        let empty = EmptySlot { slot: old.slot, last: Some(old), reschedules, avoid, pinned_node: None };
        let node_of_data = self.node_of_data(old);
        let Replacement::StopFirst(permit) = how else {
            // A group that cannot run twice on one node can only go on with another node's volume.
            let is_closed = |node| self.proposed.node(node).is_some_and(|node| !node.is_schedulable());
            let pinned_node =
                node_of_data.filter(|node| is_closed(*node) || plan.request.accepts(&self.proposed, *node));
            let empty = EmptySlot { pinned_node, ..empty };
            let is_placed = self.place_successor(plan.request, plan.group, &empty, &job, membership);
            let is_by_default = matches!(how, Replacement::StartFirst) && !plan.group.starts_first();
            return is_placed && (!is_by_default || self.keep_if_prepared(old, &job) != PreparationState::Failed);
        };

        // Release the slot for the attempt, and take it back if the old allocation has to stay.
        let attempt = self.begin_replacement(old);
        let empty =
            EmptySlot { pinned_node: self.sticky_node_after(plan.request, Some(old)).or(node_of_data), ..empty };
        let is_placed = self.place_successor(plan.request, plan.group, &empty, &job, membership);
        // If there is no capacity for both at once, stop the old one first; the slot is filled after its end.
        if is_placed || self.would_fit_without(plan.request, plan.group, old) {
            return self.finish_replacement(attempt, permit, &job, REPLACED);
        }
        self.proposed.hold_slot(old);
        false
    }

    /// Whether stopping the old allocation would free capacity for its successor. It would not help
    /// with a quota, where the old one no longer counts.
    pub(super) fn would_fit_without(
        &mut self,
        request: &PlacementRequest<'_>,
        group: &TaskGroup,
        old: &Allocation,
    ) -> bool {
        !self.is_over_quota(group) && request.would_fit_without(&mut self.proposed, old)
    }
}

/// What becomes of an outdated allocation when its successor is placed.
enum Replacement<'p> {
    /// It runs until the canary is promoted.
    Canary,
    /// It runs until the successor is healthy.
    StartFirst,
    StopFirst(Permit<'p>),
}

/// The outdated allocations that have nothing newer beside them, by slot.
fn outdated_alone<'a>(slots_of: &GroupSlots<'a>) -> impl Iterator<Item = &'a Allocation> {
    slots_of.slots.iter().filter_map(Slot::outdated_alone)
}
