//! One task within the state machine of its allocation.

use crate::state_machine::lifecycle::Role;
use crate::state_machine::restart_policy::RestartTracker;
use agent_core::node::store::RestartCount;
use model::{Task, TaskEvent, TaskExit, TaskGroup, TaskPhase, TaskState, Timestamp};
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct TaskRun {
    pub role: Role,
    pub leader: bool,
    pub shutdown_delay: Duration,
    pub state: TaskState,
    pub restarts: RestartTracker,
    pub stage: TaskStage,
    /// Counts the starts since the agent's own.
    pub number: u32,
    /// Since when the node has lacked something that the task needs to start.
    pub unready_since: Option<Timestamp>,
    /// The next start counts as a restart.
    pub is_restart: bool,
    /// The task is being killed.
    pub killing: bool,
    pub restart_cause: Option<RestartCause>,
}

/// What the task's process does, as far as the agent knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskStage {
    /// Not started yet.
    Idle,
    /// May be running: an earlier run of the agent reported so, or its supervisor is alive but does not
    /// answer.
    Unconfirmed,
    Starting,
    Running,
    /// Waits for its restart delay.
    Backoff,
    Dead,
}

/// Why a task that is being killed will start again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartCause {
    /// An operator or a changed template asked for it.
    Requested,
    /// Its checks failed; the restart policy decides.
    Unhealthy,
}

/// How a task's part in the allocation has ended.
pub enum Outcome {
    Failed,
    Stopped,
    Done,
}

impl TaskRun {
    pub fn new(group: &TaskGroup, task: &Task) -> Self {
        Self {
            role: Role::of(task),
            leader: task.leader,
            shutdown_delay: task.shutdown_delay,
            state: TaskState::default(),
            restarts: RestartTracker::new(group.restart_of(task)),
            stage: TaskStage::Idle,
            number: 0,
            unready_since: None,
            is_restart: false,
            killing: false,
            restart_cause: None,
        }
    }

    /// Continues from a task's last report.
    pub fn restore(&mut self, state: TaskState, restarts: RestartCount) {
        self.stage = match state.phase {
            TaskPhase::Pending => TaskStage::Idle,
            TaskPhase::Running => TaskStage::Unconfirmed,
            TaskPhase::Dead => TaskStage::Dead,
        };
        self.is_restart = state.events.last().is_some_and(|event| event.kind == "Restarting");
        // It may have ended for its restart since.
        self.restart_cause = state.leaving.then_some(RestartCause::Requested);
        self.state = state;
        self.restarts.restore(restarts);
    }

    pub fn record_event(&mut self, at: Timestamp, kind: &str, message: &str) {
        self.state.push_event(TaskEvent { at, kind: kind.to_owned(), message: message.to_owned(), exit: None });
    }

    pub fn record_exit(&mut self, at: Timestamp, description: &str, exit: TaskExit) {
        let (kind, message) = ("Terminated".to_owned(), description.to_owned());
        self.state.push_event(TaskEvent { at, kind, message, exit: Some(exit) });
    }

    /// Whether the task has, or may have, a process.
    pub fn occupies_node(&self) -> bool {
        matches!(self.stage, TaskStage::Starting | TaskStage::Running | TaskStage::Unconfirmed)
    }

    /// Whether the task runs, as far as is known.
    pub fn is_up(&self) -> bool {
        matches!(self.stage, TaskStage::Running | TaskStage::Unconfirmed)
    }

    pub fn has_started(&self) -> bool {
        self.state.started_at != Timestamp::NEVER
    }

    pub fn back_off(&mut self, now: Timestamp, after: Duration, reason: &str) {
        self.stage = TaskStage::Backoff;
        self.is_restart = true;
        self.state.phase = TaskPhase::Pending;
        self.record_event(now, "Restarting", &format!("Task restarting in {:.1}s: {reason}", after.as_secs_f64()));
    }

    /// Records the task's end while the whole allocation is ending.
    pub fn end_with_allocation(&mut self, now: Timestamp, failed: bool) {
        if self.killing {
            self.record_event(now, "Killed", "Task successfully killed");
        }
        let outcome = if failed && self.role == Role::Main { Outcome::Failed } else { Outcome::Stopped };
        self.mark_dead(now, outcome);
    }

    pub fn mark_dead(&mut self, now: Timestamp, outcome: Outcome) {
        self.stage = TaskStage::Dead;
        self.killing = false;
        self.restart_cause = None;
        self.state.phase = TaskPhase::Dead;
        self.state.leaving = false;
        self.state.failed = matches!(outcome, Outcome::Failed);
        self.state.finished_at = now;
    }

    pub fn restart_at_once(&mut self, now: Timestamp, reason: &str) {
        self.is_restart = true;
        self.stage = TaskStage::Idle;
        self.state.phase = TaskPhase::Pending;
        self.record_event(now, "Restarting", &format!("Task restarting immediately: {reason}"));
    }

    /// Resets the task for a restart of its allocation.
    pub fn reset(&mut self, now: Timestamp) {
        if self.role == Role::Poststop && self.stage == TaskStage::Idle {
            return;
        }
        let has_started = self.has_started();
        self.killing = false;
        self.restart_cause = None;
        self.state.failed = false;
        self.state.started_at = Timestamp::NEVER;
        self.restart_at_once(now, "the allocation is restarting");
        self.is_restart = has_started;
    }
}
