//! Restarts of running tasks, which an operator, a changed template or a failing check asks for.
//!
//! A restart only notes its cause and kills the task. When the task has exited, the module `exit` finds the cause and
//! starts it again.

use super::task_run::{RestartCause, TaskRun};
use super::termination::TerminationCause;
use super::{Action, AllocStateMachine, Stage};
use model::Timestamp;

/// The reason in the task history for a restart that an earlier run of the agent had begun.
pub const RESUMED_RESTART: &str = "Resuming an interrupted restart";

/// Which tasks an operator restarts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestartScope {
    Task(String),
    /// All running tasks.
    Running,
    /// The whole allocation, from its prestart tasks on.
    All,
}

/// Why a requested restart is not possible now.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestartError {
    #[error("the allocation is still being set up")]
    SettingUp,
    #[error("the allocation is stopping or restarting")]
    Stopping,
    #[error("the allocation is terminal")]
    Terminal,
    #[error("the allocation has no running tasks")]
    NoRunningTasks,
    #[error("Could not find task runner for task: {0}; it is not a task of the allocation")]
    TaskNotFound(String),
    #[error("task {0} is not running")]
    TaskNotRunning(String),
}

impl AllocStateMachine {
    /// Begins a restart that an operator has requested. This is not an event, because it can be refused.
    pub fn request_restart(&mut self, now: Timestamp, scope: &RestartScope) -> Result<Vec<Action>, RestartError> {
        let tasks = self.restart_targets(scope);
        let actions = match (scope, tasks) {
            // A restart of the whole allocation also starts tasks that wait for their next attempt.
            (RestartScope::All, Ok(_) | Err(RestartError::NoRunningTasks)) => {
                self.begin_termination(now, TerminationCause::RestartRequested);
                self.advance(now)
            }
            (_, tasks) => self.restart_for_operator(now, &tasks?),
        };
        self.refresh_checks(now);
        Ok(actions)
    }

    /// The running tasks that a restart of this scope stops.
    pub(super) fn restart_targets(&self, scope: &RestartScope) -> Result<Vec<String>, RestartError> {
        match self.stage {
            Stage::Running => {}
            Stage::SettingUp => return Err(RestartError::SettingUp),
            Stage::Draining | Stage::Killing | Stage::Releasing => return Err(RestartError::Stopping),
            Stage::Ended => return Err(RestartError::Terminal),
        }
        if let RestartScope::Task(task) = scope {
            let run = self.tasks.get(task).ok_or_else(|| RestartError::TaskNotFound(task.clone()))?;
            return if run.is_up() { Ok(vec![task.clone()]) } else { Err(RestartError::TaskNotRunning(task.clone())) };
        }
        let running = self.task_names(TaskRun::is_up);
        if running.is_empty() { Err(RestartError::NoRunningTasks) } else { Ok(running) }
    }

    fn restart_for_operator(&mut self, now: Timestamp, tasks: &[String]) -> Vec<Action> {
        let mut actions = Vec::new();
        for task in tasks {
            actions.extend(self.restart_task(now, task, RestartCause::Requested, "User requested task to restart"));
        }
        actions
    }

    /// Kills a task so that it starts again. Does nothing if the task has no process or is being killed already.
    pub(super) fn restart_task(
        &mut self,
        now: Timestamp,
        task: &str,
        cause: RestartCause,
        reason: &str,
    ) -> Option<Action> {
        let run = self.tasks.get_mut(task)?;
        if self.stage != Stage::Running || !run.may_have_process() || run.is_being_killed {
            return None;
        }
        run.restart_cause = Some(cause);
        run.record_event(now, "Restart Signaled", reason);
        self.begin_kill(now, task, reason)
    }
}
