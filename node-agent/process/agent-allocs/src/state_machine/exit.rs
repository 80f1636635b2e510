//! Decides what follows when a task exits or fails to start: a restart, its completion, or its failure.

use super::lifecycle::Role;
use super::restart_policy::RestartDecision;
use super::task_run::{RestartCause, TaskOutcome};
use super::{Action, AllocStateMachine, Severity, TaskEnd};
use model::Timestamp;
use std::time::Duration;

/// How long a node's container engine or disks may take to come up, before a failed start counts against the restart
/// policy.
const NODE_READY_TIMEOUT: Duration = Duration::from_secs(300);

/// The delay between attempts to start a task while the node is not ready.
const NODE_READY_RETRY: Duration = Duration::from_secs(5);

/// How one attempt to run a task went.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunResult {
    Success,
    Failure,
}

impl AllocStateMachine {
    pub(super) fn on_ended(&mut self, now: Timestamp, jitter: f64, task: &str, end: &TaskEnd) -> Option<Action> {
        let run = self.tasks.get_mut(task)?;
        if run.is_dead() {
            return None;
        }
        run.record_exit(now, end);
        let result = if end.success { RunResult::Success } else { RunResult::Failure };
        self.restart_or_finish(now, jitter, task, result)
    }

    pub(super) fn on_lost_in_reboot(&mut self, now: Timestamp, jitter: f64, task: &str) -> Option<Action> {
        // The reboot is not the task's fault. Like a requested restart, it does not count against the restart policy.
        self.tasks.get_mut(task)?.restart_cause = Some(RestartCause::Requested);
        self.on_ended(now, jitter, task, &TaskEnd::failure("the node was rebooted"))
    }

    pub(super) fn on_start_failed(
        &mut self,
        now: Timestamp,
        jitter: f64,
        task: &str,
        reason: &str,
        severity: Severity,
    ) -> Option<Action> {
        self.tasks.get_mut(task)?.record_event(now, "Driver Failure", reason);
        // A task that was being stopped anyway does not fail its allocation.
        if severity == Severity::Fatal && !self.ends_with_allocation(task) {
            self.fail_task(now, task, reason);
            return None;
        }
        self.restart_or_finish(now, jitter, task, RunResult::Failure)
    }

    /// Retries a start that the node was not ready for. At first that costs the task no restarts. If the node stays
    /// that way, the start counts as failed, so that in the end another node gets the work.
    pub(super) fn on_node_not_ready(
        &mut self,
        now: Timestamp,
        jitter: f64,
        task: &str,
        reason: &str,
        severity: Severity,
    ) -> Option<Action> {
        let ends_with_allocation = self.ends_with_allocation(task);
        let run = self.tasks.get_mut(task)?;

        let not_ready_since = *run.node_not_ready_since.get_or_insert(now);
        if now.since(not_ready_since) >= NODE_READY_TIMEOUT {
            return self.on_start_failed(now, jitter, task, reason, severity);
        }
        // A stop or a restart that waits for this attempt to end takes precedence over the retry.
        if ends_with_allocation || run.restart_cause.is_some() {
            return self.on_start_failed(now, jitter, task, reason, Severity::Recoverable);
        }

        run.record_event(now, "Driver Failure", reason);
        run.is_being_killed = false;
        run.back_off(now, NODE_READY_RETRY, "the node is not ready");
        run.next_start_is_restart = false;
        Some(Action::RestartAfter { task: task.to_owned(), delay: NODE_READY_RETRY })
    }

    /// Decides the future of a task that has no process any more. Returns the timer for its restart, if it needs one.
    fn restart_or_finish(&mut self, now: Timestamp, jitter: f64, task: &str, result: RunResult) -> Option<Action> {
        let ends_with_allocation = self.ends_with_allocation(task);
        let run = self.tasks.get_mut(task)?;

        // While the whole allocation ends, the reason for that decides the outcome, whatever the exit code is.
        if ends_with_allocation {
            if run.is_being_killed {
                run.record_event(now, "Killed", "Task successfully killed");
            }
            let outcome = match &self.termination {
                Some(termination) => termination.cause.outcome_for(run.role),
                None => TaskOutcome::Stopped,
            };
            run.mark_dead(now, outcome);
            return None;
        }

        // A requested restart and the completion of a task's work both bypass the restart policy.
        run.is_being_killed = false;
        let has_completed = result == RunResult::Success && !run.role.restarts_after_success(self.alloc.job.kind);
        match run.restart_cause.take() {
            Some(RestartCause::Requested) => {
                run.restart_at_once(now, "restart requested");
                return None;
            }
            None if has_completed => {
                run.mark_dead(now, TaskOutcome::Completed);
                return None;
            }
            Some(RestartCause::Unhealthy) | None => {}
        }

        // Every other end counts against the policy.
        match run.restarts.on_exit(now, jitter, self.contact) {
            RestartDecision::Restart { after, reason } => {
                run.back_off(now, after, &reason);
                Some(Action::RestartAfter { task: task.to_owned(), delay: after })
            }
            RestartDecision::Fail { reason } => {
                run.record_event(now, "Not Restarting", &reason);
                self.fail_task(now, task, &reason);
                None
            }
        }
    }

    /// Whether the task must stay dead after its end, because the whole allocation is ending. Poststop tasks are meant
    /// to run at that time, so they keep following their restart policy.
    fn ends_with_allocation(&self, task: &str) -> bool {
        self.stage.is_ending() && self.tasks.get(task).is_some_and(|run| run.role != Role::Poststop)
    }

    /// Fails a task for good. [`Self::advance`] then ends its siblings.
    fn fail_task(&mut self, now: Timestamp, task: &str, reason: &str) {
        if let Some(run) = self.tasks.get_mut(task) {
            run.mark_dead(now, TaskOutcome::Failed);
        }
        self.description = format!("task {task} failed: {reason}");
    }
}
