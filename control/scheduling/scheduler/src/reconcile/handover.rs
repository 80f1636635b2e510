//! Moves an allocation of a start-first group: its successor is placed beside it in the same slot, and it is stopped
//! only when the successor has proven healthy. An allocation whose node has returned hands over to its replacement likewise.

use super::disconnect::RECONNECTED;
use super::migrate::healthy_at;
use super::restarts::RESTARTED;
use super::slots::{EmptySlot, Refill, Slot};
use super::{DRAINED, GroupPlan, GroupSlots, MOVED, Reconciler};
use crate::deployment::stage::{GroupUpdate, Stage};
use cluster_state::StickyClaim;
use model::alloc::preparation::PreparationState;
use model::job::data::IMAGE_VOLUMES;
use model::{Allocation, JobKind, TaskGroup};
use std::time::Duration;

/// How often to look at a successor whose health no other event would report to the scheduler.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The outcome of an attempt to place a successor.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Successor {
    Placed,
    /// It is being prepared, a preemptor has its head start, or an earlier successor has failed and the group's `reschedule` block
    /// delays the next.
    Delayed,
    /// The group is not start-first, or no node has room.
    Impossible,
}

impl<'a> Reconciler<'_, 'a> {
    pub(super) fn moves_start_first(&self, group: &TaskGroup) -> bool {
        let by_default = self.starts_first_by_default && self.job.starts_first_by_default(group);
        self.job.kind == JobKind::Service && (group.starts_first() || by_default) && !self.has_one_writer(group)
    }

    /// Whether the allocation moves in that order. The version that its successor will run has to agree.
    pub(super) fn hands_over(&self, plan: &GroupPlan<'_, 'a>, alloc: &Allocation) -> bool {
        let job = self.job_to_refill(alloc.slot, Some(alloc), plan.update);
        let starts_first = job.group(&alloc.group).is_some_and(|group| self.moves_start_first(group));
        // When an original returns from a disconnect, `reconcile` chooses between it and its successor. A rebalanced
        // pair could not be told from such a one.
        let is_ambiguous = !plan.group.disconnect.lost_after.is_zero() && !self.has_to_hand_over(alloc);
        starts_first && self.moves_start_first(plan.group) && !alloc.is_canary() && !is_ambiguous
    }

    /// Whether something that later plans can see, too, calls for a successor.
    pub(super) fn has_to_hand_over(&self, alloc: &Allocation) -> bool {
        self.drain_of(alloc).is_some() || alloc.awaits_restart_permit()
    }

    /// Orders two allocations of one slot as predecessor and successor, if that is what they are.
    pub(super) fn as_handover(
        &self,
        group: &TaskGroup,
        a: &'a Allocation,
        b: &'a Allocation,
    ) -> Option<(&'a Allocation, &'a Allocation)> {
        let is_b_older =
            a.previous == Some(b.id) || (b.previous != Some(a.id) && b.created_at_index < a.created_at_index);
        let (old, new) = if is_b_older { (b, a) } else { (a, b) };
        let is_moving = new.previous == Some(old.id) && self.moves_start_first(group);
        ((is_moving || old.has_returned()) && !old.is_canary() && !new.is_canary()).then_some((old, new))
    }

    /// Places a successor beside the allocation. A lack of room is recorded as a failure.
    pub(super) fn place_beside(&mut self, plan: &mut GroupPlan<'_, 'a>, old: &'a Allocation) -> Successor {
        // If a successor was already tried in this slot and failed, the usual reschedule delay applies.
        let job = self.job_to_refill(old.slot, Some(old), plan.update);
        let tried = plan.last.get(&old.slot).copied().filter(|tried| tried.id != old.id);
        let (reschedules, failed_on) = match self.history.refill(old.slot, tried, &job) {
            Refill::Now(empty) => (empty.reschedules, empty.avoid),
            Refill::NotBefore(time) => {
                self.follow_up_at(time);
                return Successor::Delayed;
            }
            Refill::Never => return Successor::Delayed,
        };

        // Avoid the node on which that successor failed or, when rebalancing, the node that is to be left.
        let avoid = failed_on.or(self.rebalance_allocs.contains(&old.id).then_some(old.node_id));
        let empty = EmptySlot { slot: old.slot, last: Some(old), reschedules, avoid, pinned_node: None };
        let request = self.request_of(plan.request, &job);
        let queued = self.plan.queued.clone();
        if !self.place(request, plan.group, &empty, &job, self.membership(plan.update, false)) {
            return if self.plan.queued == queued { Successor::Delayed } else { Successor::Impossible };
        }

        plan.slots.slots[old.slot as usize].busy = true;
        let is_drained_by_default = self.drain_of(old).is_some() && !plan.group.starts_first();
        if is_drained_by_default && self.keep_if_prepared(old, &job) != PreparationState::Ready {
            return Successor::Delayed;
        }
        self.changes(&plan.group.name).migrate += 1;
        if !self.has_to_hand_over(old) {
            self.follow_up_at(self.now.plus(POLL_INTERVAL));
        }
        Successor::Placed
    }

    /// Like [`Self::place_beside`], for a caller that has another way if there is no room.
    pub(super) fn try_successor(&mut self, plan: &mut GroupPlan<'_, 'a>, old: &'a Allocation) -> Successor {
        if !self.hands_over(plan, old) {
            return Successor::Impossible;
        }

        // Restore the plan's failures afterwards, so that a lack of room is not reported.
        let failures = self.plan.failures.clone();
        let queued = self.plan.queued.clone();
        let outcome = self.place_beside(plan, old);
        self.plan.failures = failures;
        self.plan.queued = queued;
        outcome
    }

    /// Ends the handovers that are decided. The slots of the others are busy, so that nothing else changes them.
    pub(super) fn resolve_handovers(&mut self, group: &TaskGroup, slots_of: &mut GroupSlots<'a>, update: &GroupUpdate) {
        for slot in &mut slots_of.slots {
            let Some((old, new)) = slot.handover else { continue };

            // A node may return with data that the servers did not know of when they placed the replacement.
            let is_claimed =
                |claim: &&StickyClaim| claim.volume == IMAGE_VOLUMES && Some(claim.alloc_id) == old.image_volumes();
            if old.has_returned() && self.claims_of(&old.job, group, old.slot).iter().any(is_claimed) {
                self.abandon_handover(
                    slot,
                    old,
                    new,
                    "its predecessor has returned with the data of its image's VOLUME",
                );
                continue;
            }

            // The predecessor leaves once its successor is proven, or when it cannot go on serving anyway. One that starts
            // again after a reboot may still be the first to serve.
            let proven_at = healthy_at(new, &group.migrate, update, self.now);
            let is_proven = proven_at.is_some_and(|time| time <= self.now);
            let has_failed = !old.is_healthy() && (!old.has_returned() || new.is_healthy());
            if is_proven || has_failed || self.is_past_drain_deadline(old) {
                slot.busy = !self.try_hand_over(old, self.reason_to_leave(old));
                continue;
            }

            // Give up a successor that would have to leave again, or that is too late. Otherwise keep waiting for it.
            let gives_up_at = new.created_at.unless_future(self.now).plus(group.migrate.healthy_deadline);
            let is_overtaken = slot.outdated.is_some_and(|alloc| alloc.id == new.id) && update.stage == Stage::Rolling;
            if is_overtaken {
                self.abandon_handover(slot, old, new, "a newer version of the job replaces its predecessor");
            } else if self.drain_of(new).is_some() {
                self.abandon_handover(slot, old, new, DRAINED);
            } else if proven_at.is_none() && gives_up_at <= self.now {
                self.abandon_handover(slot, old, new, "it did not become healthy within healthy_deadline");
            } else {
                let poll_at = if self.has_to_hand_over(old) { gives_up_at } else { self.now.plus(POLL_INTERVAL) };
                self.follow_up_at(proven_at.unwrap_or(poll_at));
                slot.busy = true;
            }
        }
    }

    /// Gives the slot back to the predecessor. The next plan decides what becomes of it.
    fn abandon_handover(&mut self, slot: &mut Slot<'a>, old: &'a Allocation, new: &Allocation, reason: &str) {
        slot.busy = true;
        if !self.try_hand_over(new, reason) {
            return;
        }
        for holder in [&mut slot.current, &mut slot.outdated].into_iter().flatten() {
            if holder.id == new.id {
                *holder = old;
            }
        }
        self.follow_up_at(self.now);
    }

    fn reason_to_leave(&self, alloc: &Allocation) -> &'static str {
        match self.drain_of(alloc) {
            Some(_) => DRAINED,
            None if alloc.has_returned() => RECONNECTED,
            None if alloc.pending_restart().is_some() => RESTARTED,
            None => MOVED,
        }
    }
}
