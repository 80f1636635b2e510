//! Decides when a restart no longer waits for a permit from the servers.

use super::Manager;
use crate::ServerContact;
use crate::runner::RunnerCommand;
use agent_core::util::clock::now;
use model::{AllocUpdate, Allocation, RestartKind, Timestamp};
use std::time::Duration;

/// How long the first allocations of a group wait while no server can be reached.
const WAIT_WITHOUT_SERVERS: Duration = Duration::from_secs(60);
/// Nodes cannot coordinate without servers, so the allocations of a group take turns by their slots, this far apart.
const TURN: Duration = Duration::from_secs(30);
const TURNS_MAX: u32 = 20;

impl Manager {
    pub(super) fn release_overdue_restarts(&mut self) {
        let contact = *self.inbox.contact.borrow();
        let disconnected_for = self.last_contact.disconnected_for();
        for entry in self.entries.values_mut() {
            if entry.report.task_states.values().all(|state| state.pending_restart.is_none()) {
                entry.restart_pending_since = None;
                continue;
            }
            // The wait begins with the request, so that the turns also hold in an outage that began long before.
            let pending_for = entry.restart_pending_since.get_or_insert_with(tokio::time::Instant::now).elapsed();
            let waited = disconnected_for.min(pending_for);
            if let Some(reason) = overdue_reason(&entry.alloc, &entry.report, contact, waited, now()) {
                entry.send(RunnerCommand::RestartOverdue { reason });
            }
        }
    }
}

/// `waited` is the time that the restart has been waiting without servers.
fn overdue_reason(
    alloc: &Allocation,
    report: &AllocUpdate,
    contact: ServerContact,
    waited: Duration,
    now: Timestamp,
) -> Option<&'static str> {
    let pending = || report.task_states.values().filter_map(|state| state.pending_restart.as_deref());
    if pending().any(|restart| restart.deadline != Timestamp::NEVER && restart.deadline <= now) {
        return Some("a secret is about to expire");
    }
    if pending().all(|restart| restart.kind == RestartKind::Reschedule) {
        return None;
    }
    match contact {
        ServerContact::Connected => None,
        ServerContact::Lost => (waited >= WAIT_WITHOUT_SERVERS + TURN * turn_of(alloc)).then_some("no server answers"),
    }
}

fn turn_of(alloc: &Allocation) -> u32 {
    // All allocations of a system job have slot 0.
    let number = if alloc.job.kind.is_system() { alloc.node_id.0.as_u128() as u32 } else { alloc.slot };
    number % TURNS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::fixtures::allocation;
    use model::{PendingRestart, TaskState};

    fn is_overdue(slot: u32, deadline: Timestamp, contact: ServerContact, waited_secs: u64) -> bool {
        let restart = PendingRestart { kind: RestartKind::Task, reason: String::new(), deadline };
        let state = TaskState { pending_restart: Some(Box::new(restart)), ..TaskState::default() };
        let report = AllocUpdate { task_states: [("server".to_owned(), state)].into(), ..fixtures::alloc_update() };
        let alloc = Allocation { slot, ..allocation(1) };
        overdue_reason(&alloc, &report, contact, Duration::from_secs(waited_secs), Timestamp::from_secs(100)).is_some()
    }

    #[test]
    fn without_servers_allocations_take_turns_after_a_minute() {
        let overdue = |waited| [0, 1, 2].map(|slot| is_overdue(slot, Timestamp::NEVER, ServerContact::Lost, waited));
        assert_eq!(overdue(59), [false, false, false]);
        assert_eq!(overdue(60), [true, false, false]);
        assert_eq!(overdue(90), [true, true, false]);
    }

    #[test]
    fn with_servers_only_an_expiring_secret_ends_the_wait() {
        assert!(!is_overdue(0, Timestamp::NEVER, ServerContact::Connected, 10_000));
        assert!(!is_overdue(0, Timestamp::from_secs(101), ServerContact::Connected, 0));
        assert!(is_overdue(0, Timestamp::from_secs(100), ServerContact::Connected, 0));
    }
}
