//! Ends an allocation, or restarts it as a whole.
//!
//! ```text
//!  drain (only for a stop) -> kill the tasks, wave by wave -+-> poststop tasks -> release volumes -> tear down
//!                                                           +-> start over (only for a restart)
//! ```

use super::lifecycle::Role;
use super::restart::RESUMED_RESTART;
use super::task_run::{TaskOutcome, TaskRun, TaskStage};
use super::{Action, AllocStateMachine, SetupState, Stage};
use agent_core::util::clock::human;
use model::Timestamp;
use std::time::Duration;

/// The ending of all tasks of an allocation.
#[derive(Clone, Debug)]
pub struct Termination {
    pub cause: TerminationCause,
    /// This follows from the cause, until a stop overrides a restart.
    pub afterwards: AfterTermination,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TerminationCause {
    /// The servers have stopped the allocation.
    Stopped,
    SetupFailed,
    /// This task has failed for good.
    TaskFailed(String),
    /// This task has ended, and it is the group's `leader`.
    LeaderDead(String),
    MainTasksDead,
    RunTimeExceeded {
        limit: Duration,
    },
    DiskExceeded {
        used_mb: u64,
        limit_mb: u64,
    },
    /// An operator has asked to restart all tasks.
    RestartRequested,
    /// An earlier run of the agent had begun to restart all tasks.
    RestartResumed,
}

/// What happens once all tasks but the poststop tasks are dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterTermination {
    End,
    Restart,
}

impl Termination {
    pub fn new(cause: TerminationCause) -> Self {
        let afterwards = match cause {
            TerminationCause::RestartRequested | TerminationCause::RestartResumed => AfterTermination::Restart,
            _ => AfterTermination::End,
        };
        Self { cause, afterwards }
    }
}

impl TerminationCause {
    /// The type of the event that each task's history gets, in Nomad's words. An ordinary stop has no such event.
    fn event_kind(&self) -> Option<&'static str> {
        match self {
            Self::Stopped => None,
            Self::SetupFailed | Self::TaskFailed(_) => Some("Sibling Task Failed"),
            Self::LeaderDead(_) => Some("Leader Task Dead"),
            Self::MainTasksDead => Some("Main Tasks Dead"),
            Self::RunTimeExceeded { .. } => Some("Max Run Duration Exceeded"),
            Self::DiskExceeded { .. } => Some("Disk Resources Exceeded"),
            Self::RestartRequested | Self::RestartResumed => Some("Restart Signaled"),
        }
    }

    /// The cause as users read it in the task history.
    pub fn reason(&self) -> String {
        match self {
            Self::Stopped => "the allocation is being stopped".to_owned(),
            Self::SetupFailed => "Allocation setup failed".to_owned(),
            Self::TaskFailed(task) => format!("Task's sibling {task} failed"),
            Self::LeaderDead(task) => format!("Leader task {task} is dead"),
            Self::MainTasksDead => "All main tasks have exited".to_owned(),
            Self::RunTimeExceeded { limit } => {
                format!("the allocation exceeded its max_run_duration of {}", human(*limit))
            }
            Self::DiskExceeded { used_mb, limit_mb } => format!(
                "the allocation uses {used_mb} MB of disk, above its limit of {limit_mb} MB; write less, or increase \
                 its ephemeral_disk size"
            ),
            Self::RestartRequested => "User requested all tasks to restart".to_owned(),
            Self::RestartResumed => RESUMED_RESTART.to_owned(),
        }
    }

    /// The outcome of a task that is ended for this cause. An allocation counts as failed only if one of its tasks
    /// does, so an exceeded limit is blamed on the main tasks.
    pub fn outcome_for(&self, role: Role) -> TaskOutcome {
        match self {
            Self::RunTimeExceeded { .. } | Self::DiskExceeded { .. } if role == Role::Main => TaskOutcome::Failed,
            _ => TaskOutcome::Stopped,
        }
    }
}

impl AllocStateMachine {
    /// Why the state of the tasks calls for ending all of them, if it does.
    pub(super) fn termination_due(&self) -> Option<TerminationCause> {
        if let Some(task) = self.find_dead_task(|run| run.state.failed) {
            return Some(TerminationCause::TaskFailed(task));
        }
        if let Some(task) = self.find_dead_task(|run| run.is_leader) {
            return Some(TerminationCause::LeaderDead(task));
        }
        // A poststart task may finish its work even if the main tasks were quicker.
        if self.is_main_work_done() && !self.tasks_with_role(Role::Poststart).any(is_unfinished) {
            return Some(TerminationCause::MainTasksDead);
        }
        None
    }

    /// The name of the first dead task that matches. Poststop tasks never cause a termination, so they are left out.
    fn find_dead_task(&self, matches: impl Fn(&TaskRun) -> bool) -> Option<String> {
        for (task, run) in &self.tasks {
            if run.role != Role::Poststop && run.is_dead() && matches(run) {
                return Some(task.clone());
            }
        }
        None
    }

    fn is_main_work_done(&self) -> bool {
        let has_main_tasks = self.tasks_with_role(Role::Main).next().is_some();
        if has_main_tasks {
            return self.tasks_with_role(Role::Main).all(TaskRun::is_dead);
        }
        // A group without main tasks is done when its hooks are. Sidecars never finish, so they do not count.
        self.tasks_with_role(Role::Prestart).all(TaskRun::is_dead)
            && self.tasks_with_role(Role::Poststart).all(TaskRun::is_dead)
    }

    /// Begins a stop. The tasks keep running for a while, so that no client is sent to an instance that is gone.
    pub(super) fn begin_drain(&mut self, now: Timestamp) -> Vec<Action> {
        self.stage = Stage::Draining;
        self.description = self.alloc.desired_description.clone();

        // Wait for the group's `shutdown_delay` and, if it has services, at least for the load balancers.
        let group = self.alloc.task_group();
        let shutdown_delay = match group {
            Some(group) if !self.alloc.no_shutdown_delay => group.shutdown_delay,
            _ => Duration::ZERO,
        };
        let has_services = group.is_some_and(|group| group.all_services().next().is_some());
        let wait = if has_services { shutdown_delay.max(self.drain_grace) } else { shutdown_delay };

        let has_running_task = self.tasks.values().any(|run| run.stage == TaskStage::Running);
        if !has_running_task || wait.is_zero() {
            return self.on_drain_finished(now);
        }

        if !shutdown_delay.is_zero() {
            let message =
                format!("Waiting for the group's shutdown_delay of {} before killing the task", human(shutdown_delay));
            for run in self.tasks.values_mut().filter(|run| run.stage == TaskStage::Running) {
                run.record_event(now, "Waiting for shutdown delay", &message);
            }
        }
        vec![Action::DrainFor(wait)]
    }

    pub(super) fn on_drain_finished(&mut self, now: Timestamp) -> Vec<Action> {
        // The timer also fires after a drain that was cut short.
        if self.stage != Stage::Draining {
            return Vec::new();
        }
        self.begin_termination(now, TerminationCause::Stopped);
        self.continue_termination(now)
    }

    /// Enters [`Stage::Killing`]. Tasks without a process are dead at once, and [`Self::continue_termination`] kills
    /// the others.
    pub(super) fn begin_termination(&mut self, now: Timestamp, cause: TerminationCause) {
        self.stage = Stage::Killing;
        let reason = cause.reason();
        for run in self.tasks.values_mut() {
            if run.is_dead() || run.role == Role::Poststop {
                continue;
            }
            if let Some(kind) = cause.event_kind() {
                run.record_event(now, kind, &reason);
            }
            if !run.may_have_process() {
                run.mark_dead(now, cause.outcome_for(run.role));
            }
        }
        if cause == TerminationCause::MainTasksDead && self.description.is_empty() {
            self.description = "All tasks have completed".to_owned();
        }
        self.termination = Some(Termination::new(cause));
    }

    /// Takes the next step of [`Stage::Killing`]. It is called after every event, so it never repeats a step.
    pub(super) fn continue_termination(&mut self, now: Timestamp) -> Vec<Action> {
        if !self.non_poststop_tasks().all(TaskRun::is_dead) {
            return self.kill_next_wave(now);
        }
        // The allocation does not end in a restart, so its poststop tasks do not run.
        if self.is_restarting_as_a_whole() {
            return self.start_over(now);
        }

        let mut actions = self.start_poststop_tasks(now);
        if self.tasks.values().all(TaskRun::is_dead) {
            actions.push(self.release_or_tear_down());
        }
        actions
    }

    pub(super) fn is_restarting_as_a_whole(&self) -> bool {
        self.termination.as_ref().is_some_and(|termination| termination.afterwards == AfterTermination::Restart)
    }

    fn start_over(&mut self, now: Timestamp) -> Vec<Action> {
        self.termination = None;
        for run in self.tasks.values_mut() {
            run.reset_for_allocation_restart(now);
        }
        // A restart that was resumed after a restart of the agent may get here before the setup is done.
        self.stage = if self.setup == SetupState::Done { Stage::Running } else { Stage::SettingUp };
        self.advance(now)
    }

    fn start_poststop_tasks(&mut self, now: Timestamp) -> Vec<Action> {
        let has_any_task_run = self.non_poststop_tasks().any(TaskRun::has_started);
        match self.setup {
            SetupState::Done if has_any_task_run => {
                let idle = self.task_names(TaskRun::is_idle_poststop);
                idle.iter().map(|task| self.start_when_due(now, task)).collect()
            }
            // The allocation was restored, and its poststop tasks have to wait for the setup.
            SetupState::Pending if has_any_task_run => Vec::new(),
            // Nothing ran that would need cleaning up, or there is no directory in which the cleanup could run.
            SetupState::Done | SetupState::Pending | SetupState::Failed => {
                for run in self.tasks.values_mut().filter(|run| run.is_idle_poststop()) {
                    run.mark_dead(now, TaskOutcome::Stopped);
                }
                Vec::new()
            }
        }
    }

    fn release_or_tear_down(&mut self) -> Action {
        let has_csi_volumes = self.alloc.task_group().is_some_and(|group| group.csi_volumes().next().is_some());
        if has_csi_volumes {
            self.stage = Stage::Releasing;
            Action::ReleaseVolumes
        } else {
            self.stage = Stage::Ended;
            Action::TearDown
        }
    }

    pub(super) fn on_volumes_released(&mut self) -> Option<Action> {
        if self.stage != Stage::Releasing {
            return None;
        }
        self.stage = Stage::Ended;
        Some(Action::TearDown)
    }
}

/// Whether a task has begun its work and has yet to finish it.
fn is_unfinished(run: &TaskRun) -> bool {
    match run.stage {
        TaskStage::Dead => false,
        // An idle task that has started before was cut off, as by a shutdown of the machine, and will start again.
        TaskStage::Idle => run.has_started(),
        TaskStage::Unconfirmed | TaskStage::Starting | TaskStage::Running | TaskStage::Backoff => true,
    }
}
