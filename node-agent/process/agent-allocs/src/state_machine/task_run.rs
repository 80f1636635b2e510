//! The state of one task within the state machine of its allocation.
//!
//! ```text
//!  Idle --> Starting --> Running --exit--+--> Dead
//!   ^          ^            ^            +--> Idle (a restart without delay)
//!   |          |       Unconfirmed       +--> Backoff --+
//!   +----------+----------------------------------------+
//! ```

use super::TaskEnd;
use super::lifecycle::{Role, StopWave};
use super::restart_policy::RestartTracker;
use agent_core::node::store::RestartCount;
use model::{RestartKind, Task, TaskEvent, TaskGroup, TaskPhase, TaskState, Timestamp};
use std::time::Duration;

/// The type of the task event that announces a restart.
const RESTARTING: &str = "Restarting";

#[derive(Clone, Debug)]
pub struct TaskRun {
    pub role: Role,
    /// Whether the job makes this task its group's `leader`, whose end stops all others.
    pub is_leader: bool,
    pub shutdown_delay: Duration,
    /// The part that is reported to the servers and stored.
    pub state: TaskState,
    pub restarts: RestartTracker,
    /// Finer than `state.phase`, and not stored.
    pub stage: TaskStage,
    /// Counts the task's starts under this run of the agent, so that a timer can tell which start it was set for.
    pub run_number: u32,
    /// Since when the node has lacked something that the task needs to start.
    pub node_not_ready_since: Option<Timestamp>,
    /// Whether the next start increases the number of restarts that users see.
    pub next_start_is_restart: bool,
    /// Whether the kill signal has been sent, or a timer for it has been set.
    pub is_being_killed: bool,
    /// Its signals are being sent, or its scripts run.
    pub is_reloading: bool,
    pub restart_cause: Option<RestartCause>,
}

/// What the task's process does, as far as the agent knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskStage {
    /// The task waits for its turn to start.
    Idle,
    /// The task may be running: an earlier run of the agent reported so, or its supervisor does not answer.
    Unconfirmed,
    Starting,
    Running,
    /// The task waits for the end of its restart delay.
    Backoff,
    /// The task will not start again, unless the whole allocation restarts.
    Dead,
}

/// Why a task that is being killed will start again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartCause {
    /// The task is not at fault: an operator or a changed template asked for the restart, or the machine reboots. The
    /// restart policy does not apply.
    Requested,
    /// The task's checks have failed. The restart policy decides.
    Unhealthy,
}

/// How a task's part in the allocation has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskOutcome {
    /// The task has finished its work.
    Completed,
    /// The task was ended, or never started, because its allocation ended.
    Stopped,
    /// The task makes its allocation fail.
    Failed,
}

impl TaskRun {
    pub fn new(group: &TaskGroup, task: &Task) -> Self {
        Self {
            role: Role::of(task),
            is_leader: task.leader,
            shutdown_delay: task.shutdown_delay,
            state: TaskState::default(),
            restarts: RestartTracker::new(group.restart_of(task)),
            stage: TaskStage::Idle,
            run_number: 0,
            node_not_ready_since: None,
            next_start_is_restart: false,
            is_being_killed: false,
            is_reloading: false,
            restart_cause: None,
        }
    }

    /// Continues from what an earlier run of the agent has stored.
    pub fn restore(&mut self, state: TaskState, restart_count: RestartCount) {
        self.stage = match state.phase {
            TaskPhase::Pending => TaskStage::Idle,
            TaskPhase::Running => TaskStage::Unconfirmed,
            TaskPhase::Dead => TaskStage::Dead,
        };
        self.next_start_is_restart = state.events.last().is_some_and(|event| event.kind == RESTARTING);
        // A task that was being killed for a restart may have exited since. It has to start again, whatever its exit
        // code was.
        self.restart_cause = state.leaving.then_some(RestartCause::Requested);
        self.state = state;
        self.restarts.restore(restart_count);
    }

    pub fn may_have_process(&self) -> bool {
        matches!(self.stage, TaskStage::Starting | TaskStage::Running | TaskStage::Unconfirmed)
    }

    /// Whether the task runs, as far as is known.
    pub fn is_up(&self) -> bool {
        matches!(self.stage, TaskStage::Running | TaskStage::Unconfirmed)
    }

    pub fn is_dead(&self) -> bool {
        self.stage == TaskStage::Dead
    }

    pub fn is_idle_poststop(&self) -> bool {
        self.role == Role::Poststop && self.stage == TaskStage::Idle
    }

    /// Whether the task has started at least once, even if it has ended since.
    pub fn has_started(&self) -> bool {
        self.state.started_at != Timestamp::NEVER
    }

    pub fn stop_wave(&self) -> StopWave {
        if self.is_leader { StopWave::Leader } else { self.role.stop_wave() }
    }

    /// Adds an event to the task's history. `kind` is one of Nomad's event types, which clients match on.
    pub fn record_event(&mut self, at: Timestamp, kind: &str, message: &str) {
        self.state.push_event(TaskEvent { at, kind: kind.to_owned(), message: message.to_owned(), exit: None });
    }

    /// Records that the task's process has ended. The caller decides the next stage.
    pub fn record_exit(&mut self, at: Timestamp, end: &TaskEnd) {
        self.state.finished_at = at;
        self.state.leaving = false;
        // Whatever has ended the task, its next start is the restart that it was waiting for.
        self.state.pending_restart.take_if(|restart| restart.kind <= RestartKind::Task);
        self.is_reloading = false;
        if end.exit.out_of_memory {
            self.state.oom_kills = self.state.oom_kills.saturating_add(1);
        }
        let message = end.description.clone();
        self.state.push_event(TaskEvent { at, kind: "Terminated".to_owned(), message, exit: Some(end.exit) });
    }

    /// Enters [`TaskStage::Starting`], and forgets what concerned only the previous process.
    pub fn begin_start(&mut self, now: Timestamp) {
        self.stage = TaskStage::Starting;
        self.run_number = self.run_number.wrapping_add(1);
        self.state.findings = None;
        self.is_being_killed = false;
        self.restart_cause = None;
        self.restarts.clear_pending();
        if self.next_start_is_restart {
            self.next_start_is_restart = false;
            self.state.restarts = self.state.restarts.saturating_add(1);
            self.state.last_restart = now;
        }
        self.record_event(now, "Task Setup", "Building the task's directory");
    }

    /// Enters [`TaskStage::Backoff`]. The caller sets the timer for `delay`.
    pub fn back_off(&mut self, now: Timestamp, delay: Duration, reason: &str) {
        self.stage = TaskStage::Backoff;
        self.next_start_is_restart = true;
        self.state.phase = TaskPhase::Pending;
        self.record_event(now, RESTARTING, &format!("Task restarting in {:.1}s: {reason}", delay.as_secs_f64()));
    }

    /// Makes the task idle again, so that it starts as soon as its lifecycle hook allows.
    pub fn restart_at_once(&mut self, now: Timestamp, reason: &str) {
        self.stage = TaskStage::Idle;
        self.next_start_is_restart = true;
        self.state.phase = TaskPhase::Pending;
        self.record_event(now, RESTARTING, &format!("Task restarting immediately: {reason}"));
    }

    pub fn mark_dead(&mut self, now: Timestamp, outcome: TaskOutcome) {
        self.stage = TaskStage::Dead;
        self.is_being_killed = false;
        self.restart_cause = None;
        self.state.phase = TaskPhase::Dead;
        self.state.leaving = false;
        self.state.pending_restart = None;
        self.state.failed = outcome == TaskOutcome::Failed;
        self.state.finished_at = now;
    }

    pub fn reset_for_allocation_restart(&mut self, now: Timestamp) {
        // A poststop task takes no part in a restart.
        if self.is_idle_poststop() {
            return;
        }
        let had_started = self.has_started();
        self.is_being_killed = false;
        self.restart_cause = None;
        self.state.failed = false;
        // Without a start time the task holds back the later lifecycle hooks again.
        self.state.started_at = Timestamp::NEVER;
        self.restart_at_once(now, "the allocation is restarting");
        self.next_start_is_restart = had_started;
    }
}
