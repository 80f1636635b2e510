//! Restarts and reloads that wait for a permit from the servers, which let only a few allocations go at once.

use super::restart::{RestartError, RestartScope};
use super::task_run::{RestartCause, TaskRun};
use super::termination::TerminationCause;
use super::{Action, AllocStateMachine, Stage};
use model::alloc::restart::restart_count;
use model::{PendingRestart, RestartKind, Timestamp};

impl AllocStateMachine {
    /// Restarts or reloads a task whose templates or tokens have changed: in its turn, unless its job does without the gate.
    pub(super) fn on_restart_wanted(&mut self, now: Timestamp, task: &str, restart: PendingRestart) -> Option<Action> {
        if self.alloc.is_gated() {
            self.queue(now, task, restart);
            None
        } else if restart.kind == RestartKind::Reload {
            Some(Action::Reload { task: task.to_owned() })
        } else {
            self.restart_task(now, task, RestartCause::Requested, &restart.reason)
        }
    }

    /// Queues a restart that an operator has requested for the whole job. The next event may begin it.
    pub fn queue_restart(
        &mut self,
        now: Timestamp,
        scope: &RestartScope,
        kind: RestartKind,
    ) -> Result<(), RestartError> {
        for task in self.restart_targets(scope)? {
            let reason = "User requested the job to restart".to_owned();
            self.queue(now, &task, PendingRestart { kind, reason, deadline: Timestamp::NEVER });
        }
        Ok(())
    }

    fn queue(&mut self, now: Timestamp, task: &str, mut restart: PendingRestart) {
        // A task that is about to start again gets the newest files anyway.
        let Some(run) = self.tasks.get_mut(task).filter(|run| run.is_up() && !run.is_being_killed) else { return };
        match run.state.pending_restart.take() {
            Some(earlier) => {
                restart.kind = restart.kind.max(earlier.kind);
                let deadlines = [restart.deadline, earlier.deadline].into_iter();
                restart.deadline = deadlines.filter(|time| *time != Timestamp::NEVER).min().unwrap_or(Timestamp::NEVER);
            }
            None => {
                let kind = if restart.kind == RestartKind::Reload { "Reload Queued" } else { "Restart Queued" };
                run.record_event(now, kind, &format!("{}; waiting for its turn", restart.reason));
            }
        }
        run.state.pending_restart = Some(Box::new(restart));
    }

    /// Begins the pending restarts if the servers have permitted them, or the job no longer limits disruptions.
    pub(super) fn begin_permitted_restarts(&mut self, now: Timestamp) -> Vec<Action> {
        let restarts = restart_count(self.tasks.values().map(|run| &run.state));
        let has_permit = self.alloc.restart_permit == Some(restarts);
        if !has_permit && self.alloc.is_gated() {
            return Vec::new();
        }
        self.begin_pending_restarts(now, None)
    }

    /// `without_permit` says why the node does not wait any longer.
    pub(super) fn begin_pending_restarts(&mut self, now: Timestamp, without_permit: Option<&str>) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.stage != Stage::Running || self.host_shutting_down {
            return actions;
        }
        for task in self.task_names(|run| run.state.pending_restart.is_some()) {
            let Some(restart) = self.tasks.get_mut(&task).and_then(|run| take_local_restart(run, without_permit))
            else {
                continue;
            };
            if restart.kind == RestartKind::Allocation {
                self.begin_termination(now, TerminationCause::RestartRequested);
                break;
            }
            if restart.kind == RestartKind::Reload {
                actions.extend(self.begin_reload(&task));
                continue;
            }
            let reason = match without_permit {
                Some(why) => format!("{} (not waiting any longer: {why})", restart.reason),
                None => restart.reason,
            };
            actions.extend(self.restart_task(now, &task, RestartCause::Requested, &reason));
        }
        actions
    }
}

/// Takes the task's pending restart. Only the servers can reschedule an allocation, so without them that becomes a
/// restart in place.
fn take_local_restart(run: &mut TaskRun, without_permit: Option<&str>) -> Option<Box<PendingRestart>> {
    run.state.pending_restart.take_if(|restart| restart.kind != RestartKind::Reschedule || without_permit.is_some())
}
