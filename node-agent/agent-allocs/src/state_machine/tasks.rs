//! How the tasks of an allocation start, end by themselves, and restart.

use super::{Action, AllocStateMachine, Outcome, RestartCause, RestartScope, Stage, TaskEnd, TaskStage, Termination};
use crate::state_machine::lifecycle::Role;
use crate::state_machine::restart_policy::RestartDecision;
use model::{TaskPhase, Timestamp};
use std::time::Duration;

/// How long a node's container engine or disks may take to come up, before waiting for them counts as failures.
const NODE_READY_TIMEOUT: Duration = Duration::from_secs(300);
const NODE_READY_RETRY: Duration = Duration::from_secs(5);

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
    /// Starts a requested restart.
    pub fn request_restart(&mut self, now: Timestamp, scope: &RestartScope) -> Result<Vec<Action>, RestartError> {
        match self.stage {
            Stage::Running => {}
            Stage::SettingUp => return Err(RestartError::SettingUp),
            Stage::Draining | Stage::Killing | Stage::Releasing => {
                return Err(RestartError::Stopping);
            }
            Stage::Ended => return Err(RestartError::Terminal),
        }
        let actions = match scope {
            RestartScope::All => self.restart_all(now),
            RestartScope::Running => self.restart_each(now, self.running()?),
            RestartScope::Task(name) => self.restart_each(now, vec![self.running_task(name)?]),
        };
        self.refresh_checks(now);
        Ok(actions)
    }

    fn restart_all(&mut self, now: Timestamp) -> Vec<Action> {
        let mut actions = self.terminate(now, Termination::restart("User requested all tasks to restart"));
        actions.extend(self.advance(now));
        actions
    }

    fn restart_each(&mut self, now: Timestamp, tasks: Vec<String>) -> Vec<Action> {
        let reason = "User requested task to restart";
        tasks.iter().flat_map(|task| self.restart_running(now, task, RestartCause::Requested, reason)).collect()
    }

    fn running(&self) -> Result<Vec<String>, RestartError> {
        let running = self.tasks.iter().filter(|(_, run)| run.is_up());
        let running: Vec<String> = running.map(|(name, _)| name.clone()).collect();
        if running.is_empty() { Err(RestartError::NoRunningTasks) } else { Ok(running) }
    }

    fn running_task(&self, name: &str) -> Result<String, RestartError> {
        match self.tasks.get(name) {
            None => Err(RestartError::TaskNotFound(name.to_owned())),
            Some(run) if !run.is_up() => Err(RestartError::TaskNotRunning(name.to_owned())),
            Some(_) => Ok(name.to_owned()),
        }
    }

    /// Starts tasks whose dependencies are met.
    pub(super) fn start_idle(&mut self, now: Timestamp) -> Vec<Action> {
        let prepared = self.non_poststop_tasks().all(|run| match run.role {
            Role::Prestart => run.stage == TaskStage::Dead,
            Role::PrestartSidecar => run.is_up(),
            _ => true,
        });
        let begun =
            self.non_poststop_tasks().filter(|run| run.role == Role::Main).all(|run| run.is_up() || run.has_started());
        let may_start = |role: Role| match role {
            Role::Prestart | Role::PrestartSidecar => true,
            Role::Main => prepared,
            Role::Poststart | Role::PoststartSidecar => prepared && begun,
            Role::Poststop => false,
        };
        let idle = self.tasks.iter().filter(|(_, run)| run.stage == TaskStage::Idle && may_start(run.role));
        let idle: Vec<String> = idle.map(|(name, _)| name.clone()).collect();
        idle.iter().map(|task| self.start_when_due(now, task)).collect()
    }

    /// Starts a task, or waits for the rest of a restart delay that began before the agent was restarted.
    pub(super) fn start_when_due(&mut self, now: Timestamp, task: &str) -> Action {
        let waiting = self.tasks.get_mut(task).and_then(|run| Some((run.restarts.remaining(now)?, run)));
        match waiting {
            Some((delay, run)) => {
                run.stage = TaskStage::Backoff;
                Action::RestartAfter { task: task.to_owned(), delay }
            }
            None => self.start(now, task),
        }
    }

    fn start(&mut self, now: Timestamp, task: &str) -> Action {
        if let Some(run) = self.tasks.get_mut(task) {
            run.stage = TaskStage::Starting;
            run.number = run.number.wrapping_add(1);
            run.killing = false;
            run.restart_cause = None;
            run.restarts.clear_pending();
            if std::mem::take(&mut run.is_restart) {
                run.state.restarts = run.state.restarts.saturating_add(1);
                run.state.last_restart = now;
            }
            run.record_event(now, "Task Setup", "Building the task's directory");
        }
        Action::Start { task: task.to_owned() }
    }

    pub(super) fn on_adopted(&mut self, task: &str, started_at: Timestamp) -> Vec<Action> {
        if let Some(run) = self.tasks.get_mut(task) {
            if run.state.phase != TaskPhase::Running {
                run.state.phase = TaskPhase::Running;
                run.state.started_at = started_at;
            }
            run.stage = TaskStage::Running;
        }
        Vec::new()
    }

    pub(super) fn on_unresponsive(&mut self, task: &str) -> Vec<Action> {
        if let Some(run) = self.tasks.get_mut(task).filter(|run| run.stage != TaskStage::Dead) {
            run.stage = TaskStage::Unconfirmed;
        }
        Vec::new()
    }

    pub(super) fn on_started(&mut self, now: Timestamp, task: &str) -> Vec<Action> {
        if let Some(run) = self.tasks.get_mut(task) {
            run.stage = TaskStage::Running;
            run.unready_since = None;
            run.state.phase = TaskPhase::Running;
            run.state.started_at = now;
            run.record_event(now, "Started", "Task started by the node");
        }
        Vec::new()
    }

    pub(super) fn on_start_failed(
        &mut self,
        now: Timestamp,
        jitter: f64,
        task: &str,
        reason: &str,
        fatal: bool,
    ) -> Vec<Action> {
        let Some(run) = self.tasks.get_mut(task) else { return Vec::new() };
        run.record_event(now, "Driver Failure", reason);
        if fatal && !self.stays_dead(task) {
            self.fail(now, task, reason);
            return Vec::new();
        }
        self.after_end(now, jitter, task, false)
    }

    /// Retries a start that the node was not ready for. This counts against the restart policy only once it has
    /// lasted, so that other nodes get the work in the end.
    pub(super) fn on_not_ready(
        &mut self,
        now: Timestamp,
        jitter: f64,
        task: &str,
        reason: &str,
        fatal: bool,
    ) -> Vec<Action> {
        let stays_dead = self.stays_dead(task);
        let Some(run) = self.tasks.get_mut(task) else { return Vec::new() };
        let since = *run.unready_since.get_or_insert(now);
        let is_overdue = now.since(since) >= NODE_READY_TIMEOUT;
        if stays_dead || run.restart_cause.is_some() || is_overdue {
            return self.on_start_failed(now, jitter, task, reason, fatal && is_overdue);
        }
        run.record_event(now, "Driver Failure", reason);
        run.killing = false;
        run.back_off(now, NODE_READY_RETRY, "the node is not ready");
        run.is_restart = false;
        vec![Action::RestartAfter { task: task.to_owned(), delay: NODE_READY_RETRY }]
    }

    pub(super) fn on_ended(&mut self, now: Timestamp, jitter: f64, task: &str, end: &TaskEnd) -> Vec<Action> {
        let Some(run) = self.tasks.get_mut(task).filter(|run| run.stage != TaskStage::Dead) else { return Vec::new() };
        run.state.finished_at = now;
        run.state.leaving = false;
        run.state.oom_kills = run.state.oom_kills.saturating_add(u32::from(end.exit.out_of_memory));
        run.record_exit(now, &end.description, end.exit);
        self.after_end(now, jitter, task, end.success)
    }

    pub(super) fn on_lost_in_reboot(&mut self, now: Timestamp, jitter: f64, task: &str) -> Vec<Action> {
        if let Some(run) = self.tasks.get_mut(task) {
            run.restart_cause = Some(RestartCause::Requested);
        }
        self.on_ended(now, jitter, task, &TaskEnd::failure("the node was rebooted"))
    }

    /// Whether the task must not start again after its end, because the whole allocation is ending.
    fn stays_dead(&self, task: &str) -> bool {
        let ending = !matches!(self.stage, Stage::SettingUp | Stage::Running);
        ending && self.tasks.get(task).is_some_and(|run| run.role != Role::Poststop)
    }

    /// Handles a task's end: restarts it, or marks it failed, complete or, when the allocation is ending
    /// anyway, stopped.
    fn after_end(&mut self, now: Timestamp, jitter: f64, task: &str, success: bool) -> Vec<Action> {
        let (kind, stays_dead) = (self.alloc.job.kind, self.stays_dead(task));
        let failed = self.termination.as_ref().is_some_and(|ending| ending.failed);
        let Some(run) = self.tasks.get_mut(task) else { return Vec::new() };
        if stays_dead {
            run.end_with_allocation(now, failed);
            return Vec::new();
        }
        run.killing = false;
        match run.restart_cause.take() {
            Some(RestartCause::Requested) => {
                run.restart_at_once(now, "restart requested");
                return Vec::new();
            }
            None if success && !run.role.restarts_after_success(kind) => {
                run.mark_dead(now, Outcome::Done);
                return Vec::new();
            }
            Some(RestartCause::Unhealthy) | None => {}
        }
        match run.restarts.on_exit(now, jitter) {
            RestartDecision::Restart { after, reason } => {
                run.back_off(now, after, &reason);
                vec![Action::RestartAfter { task: task.to_owned(), delay: after }]
            }
            RestartDecision::Fail { reason } => {
                run.record_event(now, "Not Restarting", &reason);
                self.fail(now, task, &reason);
                Vec::new()
            }
        }
    }

    fn fail(&mut self, now: Timestamp, task: &str, reason: &str) {
        if let Some(run) = self.tasks.get_mut(task) {
            run.mark_dead(now, Outcome::Failed);
        }
        self.description = format!("task {task} failed: {reason}");
    }

    pub(super) fn on_restart_due(&mut self, now: Timestamp, task: &str) -> Vec<Action> {
        let stage = self.stage;
        // An allocation that was ending goes on to its end, with its poststop tasks.
        let may_start = !self.host_shutting_down || stage == Stage::Killing;
        let waiting = self.tasks.get_mut(task).filter(|run| may_start && run.stage == TaskStage::Backoff);
        let Some(run) = waiting else { return Vec::new() };
        run.restarts.clear_pending();
        if stage == Stage::SettingUp {
            run.stage = TaskStage::Idle;
            return Vec::new();
        }
        vec![self.start(now, task)]
    }

    pub(super) fn restart_running(
        &mut self,
        now: Timestamp,
        task: &str,
        cause: RestartCause,
        reason: &str,
    ) -> Vec<Action> {
        let running = self.stage == Stage::Running;
        let run = self.tasks.get_mut(task).filter(|run| running && run.occupies_node() && !run.killing);
        let Some(run) = run else { return Vec::new() };
        run.restart_cause = Some(cause);
        run.record_event(now, "Restart Signaled", reason);
        self.kill(now, task, reason).into_iter().collect()
    }
}
