//! Permits the restarts that nodes have asked for, as far as the gate allows.

use super::handover::Successor;
use super::{GroupPlan, Reconciler};
use crate::gate::{Availability, Disruption};
use model::{Allocation, RestartKind};

pub(super) const RESTARTED: &str = "replaced in order to restart it";

impl<'a> Reconciler<'_, 'a> {
    /// Whether the allocation may be stopped or restarted now. If not, an evaluation follows when that may change.
    pub(super) fn passes_gate(&mut self, alloc: &Allocation, disruption: Disruption) -> bool {
        // Every stop counts, also those that did not have to ask.
        for stop in &self.plan.stops[self.stops_seen_by_gate..] {
            self.gate.take(stop.alloc_id, Availability::Stopping);
        }
        self.stops_seen_by_gate = self.plan.stops.len();

        let Err(closed) = self.gate.check(alloc, disruption) else { return true };
        if let Some(time) = closed.retry_at {
            self.follow_up_at(time);
        }
        false
    }

    /// Restarts the allocations in a group's slots. A start-first group replaces an allocation instead if it is the only
    /// one, or is to be rescheduled.
    pub(super) fn restart_in_slots(&mut self, plan: &mut GroupPlan<'_, 'a>) {
        let mut waiting = Vec::new();
        for number in 0..plan.slots.slots.len() {
            let slot = plan.slots.slots[number];
            for alloc in slot.holders().filter(|alloc| alloc.awaits_restart_permit()) {
                let needs_successor = plan.slots.slots.len() == 1 || is_reschedule(alloc);
                let is_replaceable = needs_successor && slot.alone().is_some() && alloc.is_healthy();
                if !is_replaceable || self.try_successor(plan, alloc) == Successor::Impossible {
                    waiting.push(alloc);
                }
            }
        }
        self.permit_restarts(waiting);
    }

    /// Permits the restarts in this order, as far as the gate allows.
    pub(super) fn permit_restarts(&mut self, allocs: Vec<&'a Allocation>) {
        let mut is_closed = false;
        for alloc in allocs.into_iter().filter(|alloc| alloc.awaits_restart_permit()) {
            // A gate that has closed for one working allocation is closed for all.
            let works = alloc.is_healthy() && !alloc.is_canary();
            if (is_closed && works) || self.plan.stops.iter().any(|stop| stop.alloc_id == alloc.id) {
                continue;
            }
            if !self.passes_gate(alloc, Disruption::Restart) {
                is_closed = true;
            } else if is_reschedule(alloc) {
                self.stop(alloc, RESTARTED);
                self.follow_up_at(self.now);
            } else {
                self.plan.restarts.push(alloc.id);
                self.gate.take(alloc.id, Availability::Restarting);
            }
        }
    }
}

fn is_reschedule(alloc: &Allocation) -> bool {
    alloc.pending_restart().is_some_and(|restart| restart.kind == RestartKind::Reschedule)
}
