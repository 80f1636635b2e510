//! The only way by which a plan stops, restarts, reloads or updates one of its job's running allocations. Each of these
//! takes a [`Permit`], which only the gate gives out.
//!
//! Three things do not come here: the end of the whole job, allocations that are lost already, and preemption, which
//! looks at the budgets of other jobs.

use super::{Reconciler, stopped};
use crate::gate::{Availability, Disruption};
use model::{Allocation, TaskGroup};

/// Allows one action on an allocation. It has to be used or dropped before the gate is asked again.
#[must_use]
pub(super) struct Permit<'p> {
    alloc: &'p Allocation,
}

impl<'p> Permit<'p> {
    pub(super) fn alloc(&self) -> &'p Allocation {
        self.alloc
    }
}

impl Reconciler<'_, '_> {
    /// Whether the allocation may be taken out of service now. If not, an evaluation follows when that may change.
    pub(super) fn ask_gate<'p>(&mut self, alloc: &'p Allocation, disruption: Disruption) -> Option<Permit<'p>> {
        let Err(closed) = self.gate.check(alloc, disruption) else { return Some(Permit { alloc }) };
        // The deadline of a drain overrides the gate for moves and updates, but not for restarts.
        if disruption != Disruption::Restart && self.is_past_drain_deadline(alloc) {
            return Some(Permit { alloc });
        }
        if let Some(time) = closed.retry_at {
            self.follow_up_at(time);
        }
        None
    }

    /// Stops an allocation that gets no successor in this step, if the gate allows. Returns whether it does.
    #[must_use]
    pub(super) fn try_stop(&mut self, alloc: &Allocation, reason: &str) -> bool {
        let Some(permit) = self.ask_gate(alloc, Disruption::Update) else { return false };
        self.stop(permit, reason);
        true
    }

    /// Stops one of several allocations in a slot, unless the slot would then stop serving. Returns whether it does.
    #[must_use]
    pub(super) fn try_hand_over(&mut self, alloc: &Allocation, reason: &str) -> bool {
        let Some(permit) = self.ask_gate(alloc, Disruption::Handover) else { return false };
        self.stop(permit, reason);
        true
    }

    /// Stops an allocation that nothing in this plan depends on. If the gate is closed, a later plan comes back to it.
    pub(super) fn stop_when_possible(&mut self, alloc: &Allocation, reason: &str) {
        let _ = self.try_stop(alloc, reason);
    }

    /// Stops an allocation that gets no successor in this step.
    pub(super) fn stop(&mut self, permit: Permit<'_>, reason: &str) {
        self.proposed.release_slot(permit.alloc);
        self.changes(&permit.alloc.group).stop += 1;
        self.stop_for_successor(permit, reason);
    }

    /// Stops an allocation whose slot the caller has released.
    pub(super) fn stop_for_successor(&mut self, Permit { alloc }: Permit<'_>, reason: &str) {
        self.plan.stops.push(stopped(alloc, reason));
        self.gate.take(alloc.id, Availability::Stopping);
    }

    /// Lets the node perform the restart or reload that it has asked for.
    pub(super) fn restart(&mut self, Permit { alloc }: Permit<'_>) {
        self.plan.restarts.push(alloc.id);
        self.gate.take(alloc.id, Availability::Restarting);
    }

    /// Gives the newest version to an allocation that keeps running, although that may take it out of service.
    pub(super) fn roll_in_place(&mut self, Permit { alloc }: Permit<'_>) {
        self.give_newest_version(alloc);
        self.gate.take(alloc.id, Availability::Restarting);
        // The node's confirmation causes no evaluation.
        self.follow_up_at(self.now.plus(crate::gate::RESTART_POLL));
    }

    /// Gives the newest version to an allocation for which [`Self::change_of`] has found that it needs no permit.
    pub(super) fn update_in_place(&mut self, alloc: &Allocation) {
        if alloc.job.version != self.job.version && !self.keeps_previous() {
            self.give_newest_version(alloc);
            self.changes(&alloc.group).in_place += 1;
        }
    }

    fn give_newest_version(&mut self, alloc: &Allocation) {
        if alloc.task_group().map(TaskGroup::resources) != self.job.group(&alloc.group).map(TaskGroup::resources) {
            self.proposed.resize(alloc, &self.updated(alloc));
        }
        self.plan.in_place.push(alloc.id);
    }
}
