//! Permits the restarts and reloads that nodes have asked for, as far as the gate allows.

use super::handover::Successor;
use super::{GroupPlan, Reconciler};
use crate::gate::Disruption;
use model::{Allocation, RestartKind, Timestamp};

pub(super) const RESTARTED: &str = "replaced in order to restart it";

impl<'a> Reconciler<'_, 'a> {
    /// Restarts the allocations in a group's slots. A start-first group replaces an allocation instead if it is the only
    /// one, or is to be rescheduled.
    pub(super) fn restart_in_slots(&mut self, plan: &mut GroupPlan<'_, 'a>) {
        let mut waiting = Vec::new();
        for number in 0..plan.slots.slots.len() {
            let slot = plan.slots.slots[number];
            for alloc in slot.holders().filter(|alloc| alloc.awaits_restart_permit()) {
                // Its slot would get another version, so the update replaces it once that is prepared.
                let is_outdated =
                    || self.job_to_refill(alloc.slot, Some(alloc), plan.update).version != alloc.job.version;
                if self.prepares && kind_of(alloc) == Some(RestartKind::Reschedule) && is_outdated() {
                    continue;
                }
                let needs_successor = match kind_of(alloc) {
                    Some(RestartKind::Reschedule) => true,
                    Some(RestartKind::Task | RestartKind::Allocation) => {
                        plan.slots.slots.len() == 1 && plan.group.starts_first()
                    }
                    // Some programs reload whenever an upstream changes. Replacing them each time would disturb more.
                    Some(RestartKind::Reload) | None => false,
                };
                let is_replaceable = needs_successor && slot.alone().is_some() && alloc.is_healthy();
                let successor = if is_replaceable { self.try_successor(plan, alloc) } else { Successor::Impossible };
                if successor == Successor::Impossible {
                    waiting.push(alloc);
                }
            }
        }

        // While the reasons keep coming, the first slots must not take every turn.
        waiting.sort_by_key(|alloc| last_turn(alloc));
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
            match self.ask_gate(alloc, Disruption::Restart) {
                None => is_closed = true,
                // The next plan finds the slot empty, and fills it.
                Some(permit) if kind_of(alloc) == Some(RestartKind::Reschedule) => {
                    if self.is_reschedule_prepared(alloc) {
                        self.stop(permit, RESTARTED);
                        self.follow_up_at(self.now);
                    }
                }
                Some(permit) => self.restart(permit),
            }
        }
    }
}

fn kind_of(alloc: &Allocation) -> Option<RestartKind> {
    alloc.pending_restart().map(|restart| restart.kind)
}

/// When the allocation has last restarted or reloaded a task.
fn last_turn(alloc: &Allocation) -> Timestamp {
    let restarts = alloc.task_states.values().map(|state| state.last_restart);
    restarts.chain(alloc.reloads().map(|reload| reload.verified_at)).max().unwrap_or(Timestamp::NEVER)
}
