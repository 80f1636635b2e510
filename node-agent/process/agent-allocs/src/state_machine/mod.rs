//! The state machine of one allocation: takes events, returns actions, and produces the report for the servers.
//!
//! ```text
//!  SettingUp --> Running --desired stop--> Draining --> Killing --all dead--> poststop --> Releasing --> Ended
//!      |          ^   |                                  ^   |
//!      |          |   +--task failed, leader or main-----+   |
//!      |          |      tasks done                      |   |
//!      +----------|------setup failed--------------------+   |
//!                 +------restart of the allocation-----------+
//! ```
//!
//! [`AllocStateMachine::on_event`] works in two steps. First a handler records what has happened. Then
//! [`AllocStateMachine::advance`] examines the state as a whole and decides what comes next. Because that decision
//! depends on the state alone, an allocation continues from wherever an earlier run of the agent has left it.
//!
//! There is no clock and no randomness here: the time and the jitter are arguments. The module `runner` performs the
//! actions.
//!
//! | module | decides |
//! |---|---|
//! | `start` | when each task starts, in the order that `lifecycle` defines |
//! | `exit` | what follows when a task exits or fails to start, with the help of `restart_policy` |
//! | `restart` | restarts that an operator, a template or a failing check asks for |
//! | `gated_restart` | when those that need a permit from the servers begin |
//! | `reload` | when a signal, a script or an update in place has proven harmless |
//! | `update` | what follows when the servers change the allocation |
//! | `limits` | when the allocation has run for too long or uses too much disk |
//! | `termination` | why and in which steps the whole allocation ends |
//! | `kill` | in which order, and after which delays, tasks get their kill signal |
//! | `checks` | which health checks run |
//! | `report` | what the servers and the state file are told |

mod checks;
mod event;
mod exit;
mod findings;
mod gated_restart;
mod kill;
mod lifecycle;
mod limits;
mod reload;
mod report;
mod restart;
mod restart_policy;
mod start;
mod task_run;
mod termination;
#[cfg(test)]
mod tests;
mod update;

pub use event::{Action, Event, Observation, Severity, TaskEnd};
pub use restart::RestartScope;

use crate::ServerContact;
use agent_core::checks::CheckTracker;
use agent_core::node::store::LocalState;
use lifecycle::Role;
use model::{AllocUpdate, Allocation, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use task_run::{RestartCause, TaskRun, TaskStage};
use termination::{Termination, TerminationCause};

#[derive(Clone, Debug)]
pub struct AllocStateMachine {
    /// The allocation as the servers last sent it.
    alloc: Allocation,
    node_address: IpAddr,
    /// How long the load balancers of all nodes need to remove an instance.
    drain_grace: Duration,
    contact: ServerContact,
    stage: Stage,
    setup: SetupState,
    /// Why all tasks are being ended. It is set from [`Stage::Killing`] on.
    termination: Option<Termination>,
    /// The machine is shutting down. That stops the tasks but leaves the stage as it is, so that they start again after
    /// the next boot.
    host_shutting_down: bool,
    /// When the first setup finished. `max_run_duration` counts from then.
    running_since: Timestamp,
    /// The allocation's own address, if it has its own network.
    address: Option<IpAddr>,
    /// Explains the client status to users.
    description: String,
    tasks: BTreeMap<String, TaskRun>,
    checks: BTreeMap<String, CheckTracker>,
    /// The checks whose last probe has passed, and came after a reload that is being verified.
    passed_since_reload: BTreeSet<String>,
}

/// Where the allocation as a whole is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Directories, volumes and network are being prepared. Tasks of an earlier run of the agent may be running.
    SettingUp,
    /// Tasks start in their order, and restart by their policy.
    Running,
    /// The servers have stopped the allocation. Its tasks keep serving until the load balancers have removed it.
    Draining,
    /// The tasks are killed wave by wave, and then the poststop tasks run.
    Killing,
    /// All tasks have ended, but CSI volumes are still mounted.
    Releasing,
    Ended,
}

impl Stage {
    /// Whether the allocation has begun to end, or to restart as a whole.
    fn is_ending(self) -> bool {
        !matches!(self, Self::SettingUp | Self::Running)
    }
}

/// The progress of the setup in this run of the agent. It is separate from [`Stage`], because a restored allocation can
/// reach [`Stage::Killing`] while its setup is still in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SetupState {
    Pending,
    Done,
    Failed,
}

/// What the last report of an earlier run of the agent implies about a task's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    Running,
    /// The task was not reported as running, but the agent may have died between starting it and recording that.
    MaybeRunning,
}

impl AllocStateMachine {
    /// Creates the state machine of an allocation that is new on this node.
    pub fn new(alloc: Allocation, node_address: IpAddr, drain_grace: Duration, now: Timestamp) -> Self {
        let mut machine = Self::with_idle_tasks(alloc, node_address, drain_grace);
        for run in machine.tasks.values_mut() {
            run.record_event(now, "Received", "Task received by the node");
        }
        machine.refresh_checks(now);
        machine
    }

    /// Restores an allocation from the last report and the local state of an earlier run of the agent.
    pub fn restore(
        alloc: Allocation,
        last_report: AllocUpdate,
        local_state: &LocalState,
        node_address: IpAddr,
        drain_grace: Duration,
    ) -> Self {
        let mut machine = Self::with_idle_tasks(alloc, node_address, drain_grace);
        machine.address = last_report.address;
        machine.description = last_report.client_description;
        machine.running_since = local_state.running_since;
        for (id, state) in last_report.checks {
            machine.checks.insert(id, CheckTracker::restore(state));
        }
        for (task, state) in last_report.task_states {
            if let Some(run) = machine.tasks.get_mut(&task) {
                let restart_count = local_state.restarts.get(&task).copied().unwrap_or_default();
                run.restore(state, restart_count);
            }
        }

        // The stage is not stored. Most allocations go through the setup again, after which `advance` derives their
        // stage from the tasks. Only a restart of the whole allocation cannot be told from the tasks.
        if last_report.client.is_terminal() {
            machine.stage = Stage::Ended;
        } else if local_state.restarting {
            machine.stage = Stage::Killing;
            machine.termination = Some(Termination::new(TerminationCause::RestartResumed));
        }
        machine
    }

    fn with_idle_tasks(alloc: Allocation, node_address: IpAddr, drain_grace: Duration) -> Self {
        let mut tasks = BTreeMap::new();
        if let Some(group) = alloc.task_group() {
            for task in &group.tasks {
                tasks.insert(task.name.clone(), TaskRun::new(group, task));
            }
        }
        Self {
            alloc,
            node_address,
            drain_grace,
            contact: ServerContact::Connected,
            stage: Stage::SettingUp,
            setup: SetupState::Pending,
            termination: None,
            host_shutting_down: false,
            running_since: Timestamp::NEVER,
            address: None,
            description: String::new(),
            tasks,
            checks: BTreeMap::new(),
            passed_since_reload: BTreeSet::new(),
        }
    }

    /// Applies an event and returns the actions to perform. `jitter` in 0.0..1.0 spreads restarts.
    pub fn on_event(&mut self, now: Timestamp, jitter: f64, event: Event) -> Vec<Action> {
        // Record the event. Some handlers answer it directly, for example with a timer.
        let mut actions = Vec::new();
        match event {
            Event::SetupDone { address } => actions.extend(self.on_setup_done(now, address)),
            Event::SetupFailed { reason } => self.on_setup_failed(now, &reason),
            Event::Adopted { task, started_at } => self.on_adopted(&task, started_at),
            Event::Unresponsive { task } => self.on_unresponsive(&task),
            Event::Started { task } => self.on_started(now, &task),
            Event::StartFailed { task, reason, severity } => {
                actions.extend(self.on_start_failed(now, jitter, &task, &reason, severity));
            }
            Event::NodeNotReady { task, reason, severity } => {
                actions.extend(self.on_node_not_ready(now, jitter, &task, &reason, severity));
            }
            Event::Ended { task, end } => actions.extend(self.on_ended(now, jitter, &task, &end)),
            Event::LostInReboot { task } => actions.extend(self.on_lost_in_reboot(now, jitter, &task)),
            Event::RestartDue { task } => actions.extend(self.on_restart_due(now, &task)),
            Event::KillDue { task, run } => actions.extend(self.on_kill_due(now, &task, run)),
            Event::Updated(alloc) => actions.extend(self.on_updated(now, *alloc)),
            Event::DrainFinished => actions.extend(self.on_drain_finished(now)),
            Event::ShutDown => self.host_shutting_down = true,
            Event::VolumesReleased => actions.extend(self.on_volumes_released()),
            Event::RunTimeExpired => actions.extend(self.on_run_time_expired(now)),
            Event::DiskExceeded { mb } => self.on_disk_exceeded(now, mb),
            Event::Checked { id, health, output } => actions.extend(self.on_checked(now, &id, health, output)),
            Event::RestartTask { task, reason } => {
                actions.extend(self.restart_task(now, &task, RestartCause::Requested, &reason));
            }
            Event::RestartWanted { task, restart } => actions.extend(self.on_restart_wanted(now, &task, restart)),
            Event::RestartOverdue { reason } => actions.extend(self.begin_pending_restarts(now, Some(reason))),
            Event::Reloaded { task } => self.on_reloaded(&task),
            Event::Attached { task, address } => {
                if let Some(run) = self.tasks.get_mut(&task) {
                    run.state.address = Some(address);
                }
            }
            Event::Observed { task, observation } => self.on_observed(now, &task, observation),
            Event::EgressDenied { task, to } => self.on_egress_denied(&task, to),
            Event::VolumeFull { task, volume } => self.on_volume_full(&task, volume),
            Event::ImageData { task, found } => self.on_image_data(&task, found),
            Event::Notice { task, kind: model::TaskEvent::MISSING_KEYS, message } => {
                self.on_missing_keys(now, &task, message);
            }
            Event::Notice { task, kind, message } => self.on_notice(now, &task, kind, &message),
        }

        // Decide what the new state calls for.
        actions.extend(self.begin_permitted_restarts(now));
        actions.extend(self.advance(now));
        self.refresh_checks(now);
        self.refresh_reloads(now);
        actions
    }

    /// Continues a restored allocation that gets no event, because it needs no setup.
    pub fn resume(&mut self, now: Timestamp) -> Vec<Action> {
        self.advance(now)
    }

    /// Decides the next actions from the current state.
    fn advance(&mut self, now: Timestamp) -> Vec<Action> {
        if !self.stage.is_ending()
            && let Some(cause) = self.termination_due()
        {
            self.begin_termination(now, cause);
        }
        match self.stage {
            Stage::SettingUp | Stage::Running if self.host_shutting_down => self.kill_next_wave_for_shutdown(now),
            Stage::Running => self.start_ready_tasks(now),
            // Draining is pointless once no task is left to serve clients.
            Stage::Draining if !self.non_poststop_tasks().any(TaskRun::may_have_process) => self.on_drain_finished(now),
            Stage::Killing => self.continue_termination(now),
            // These stages wait for an event.
            Stage::SettingUp | Stage::Draining | Stage::Releasing | Stage::Ended => Vec::new(),
        }
    }

    fn on_notice(&mut self, now: Timestamp, task: &str, kind: &str, message: &str) {
        if let Some(run) = self.tasks.get_mut(task) {
            run.record_event(now, kind, message);
        }
    }

    /// Applies to the stops that begin from now on.
    pub fn set_drain_grace(&mut self, grace: Duration) {
        self.drain_grace = grace;
    }

    pub fn set_contact(&mut self, contact: ServerContact) {
        self.contact = contact;
    }

    pub fn alloc(&self) -> &Allocation {
        &self.alloc
    }

    /// Whether all tasks have ended for good. Volumes may still have to be released.
    pub fn is_past_tasks(&self) -> bool {
        matches!(self.stage, Stage::Releasing | Stage::Ended)
    }

    /// Whether the allocation was set up before, so that the data on its disk is its own.
    pub fn was_set_up(&self) -> bool {
        self.running_since != Timestamp::NEVER
    }

    /// Whether a restored allocation has only its volumes left to unmount, which an earlier run of the agent had begun.
    pub fn only_holds_volumes(&self) -> bool {
        self.stage == Stage::SettingUp && self.tasks.values().all(TaskRun::is_dead)
    }

    /// Whether the machine can go down without cutting off a task.
    pub fn is_ready_for_shutdown(&self) -> bool {
        // An allocation that has begun to end first runs its poststop tasks and releases its volumes.
        let is_settled = matches!(self.stage, Stage::SettingUp | Stage::Running | Stage::Ended);
        self.host_shutting_down && is_settled && !self.tasks.values().any(TaskRun::may_have_process)
    }

    /// The tasks that an earlier run of the agent may have left running, and how certain that is.
    pub fn tasks_to_find(&self) -> Vec<(String, Expected)> {
        let mut tasks = Vec::new();
        for (task, run) in &self.tasks {
            let expected = match run.stage {
                TaskStage::Dead => continue,
                TaskStage::Unconfirmed => Expected::Running,
                _ => Expected::MaybeRunning,
            };
            tasks.push((task.clone(), expected));
        }
        tasks
    }

    /// When the task last ended, as far as that was recorded.
    pub fn finished_at(&self, task: &str) -> Timestamp {
        self.tasks.get(task).map_or(Timestamp::NEVER, |run| run.state.finished_at)
    }

    /// Describes for the log what follows from a task's failure. Returns `None` if the task was ended on purpose.
    pub fn failure_consequence(&self, task: &str) -> Option<String> {
        let run = self.tasks.get(task)?;
        match run.stage {
            // The last event is "Restarting", whose message has the delay and the reason.
            TaskStage::Backoff => run.state.events.last().map(|event| event.message.clone()),
            TaskStage::Dead if run.state.failed => Some(format!("Task not restarting: {}", self.description)),
            _ => None,
        }
    }

    fn non_poststop_tasks(&self) -> impl Iterator<Item = &TaskRun> {
        self.tasks.values().filter(|run| run.role != Role::Poststop)
    }

    fn tasks_with_role(&self, role: Role) -> impl Iterator<Item = &TaskRun> {
        self.tasks.values().filter(move |run| run.role == role)
    }

    /// The names of the tasks that match. They are copies, so that the caller can change the tasks while it iterates.
    fn task_names(&self, matches: impl Fn(&TaskRun) -> bool) -> Vec<String> {
        self.tasks.iter().filter(|(_, run)| matches(run)).map(|(task, _)| task.clone()).collect()
    }
}
