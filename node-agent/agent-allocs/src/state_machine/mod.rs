//! The state machine of one allocation: takes events, returns actions, and produces the report for the
//! servers.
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
//! Events only update the state. [`AllocStateMachine::advance`] then examines it as a whole and decides what to
//! do next, so that an allocation can be continued from wherever an earlier run of the agent has left
//! it. A shutdown of the machine stops the tasks in their order, but the allocation stays where it is.
//! There is no clock and no randomness here: the time and the jitter are arguments. The module `runner`
//! performs the actions.

mod checks;
mod event;
mod lifecycle;
mod restart_policy;
mod task_run;
mod tasks;
mod termination;
#[cfg(test)]
mod tests;

pub use event::{Action, Event, Expected, RestartScope, TaskEnd};

use agent_core::checks::CheckTracker;
use agent_core::node::store::LocalState;
use lifecycle::Role;
use model::{AllocUpdate, Allocation, ClientStatus, DesiredStatus, Resources, TaskPhase, TaskState, Timestamp};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use task_run::{Outcome, RestartCause, TaskRun, TaskStage};
use termination::Termination;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    SettingUp,
    Running,
    Draining,
    Killing,
    /// All tasks have ended, but CSI volumes are still mounted. The status is reported as `pending`, so that
    /// they do not give the volumes to others.
    Releasing,
    Ended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SetupState {
    Pending,
    Done,
    Failed,
}

#[derive(Clone, Debug)]
pub struct AllocStateMachine {
    alloc: Allocation,
    node_address: IpAddr,
    drain_grace: Duration,
    stage: Stage,
    setup: SetupState,
    termination: Option<Termination>,
    /// The machine shuts down: nothing starts any more before its next boot.
    host_shutting_down: bool,
    running_since: Timestamp,
    address: Option<IpAddr>,
    description: String,
    tasks: BTreeMap<String, TaskRun>,
    checks: BTreeMap<String, CheckTracker>,
}

impl AllocStateMachine {
    /// Creates the state machine of an allocation that is new on this node.
    pub fn new(alloc: Allocation, node_address: IpAddr, drain_grace: Duration, now: Timestamp) -> Self {
        let mut machine = Self::empty(alloc, node_address, drain_grace);
        for run in machine.tasks.values_mut() {
            run.record_event(now, "Received", "Task received by the node");
        }
        machine.refresh_checks(now);
        machine
    }

    /// Restores an allocation from the last report and local state of an earlier run of the agent.
    pub fn restore(
        alloc: Allocation,
        last: AllocUpdate,
        local_state: &LocalState,
        node_address: IpAddr,
        drain_grace: Duration,
    ) -> Self {
        let mut machine = Self::empty(alloc, node_address, drain_grace);
        machine.address = last.address;
        machine.description = last.client_description;
        machine.checks = last.checks.into_iter().map(|(id, state)| (id, CheckTracker::restore(state))).collect();
        machine.running_since = local_state.running_since;
        for (name, state) in last.task_states {
            if let Some(run) = machine.tasks.get_mut(&name) {
                run.restore(state, local_state.restarts.get(&name).copied().unwrap_or_default());
            }
        }
        if last.client.is_terminal() {
            machine.stage = Stage::Ended;
        } else if local_state.restarting {
            machine.stage = Stage::Killing;
            machine.termination = Some(Termination::restart("Resuming an interrupted restart"));
        }
        machine
    }

    fn empty(alloc: Allocation, node_address: IpAddr, drain_grace: Duration) -> Self {
        let tasks = alloc.task_group().into_iter();
        let tasks =
            tasks.flat_map(|group| group.tasks.iter().map(|task| (task.name.clone(), TaskRun::new(group, task))));
        Self {
            node_address,
            drain_grace,
            stage: Stage::SettingUp,
            setup: SetupState::Pending,
            termination: None,
            host_shutting_down: false,
            running_since: Timestamp::NEVER,
            address: None,
            description: String::new(),
            tasks: tasks.collect(),
            checks: BTreeMap::new(),
            alloc,
        }
    }

    pub fn alloc(&self) -> &Allocation {
        &self.alloc
    }

    pub fn has_ended(&self) -> bool {
        self.stage == Stage::Ended
    }

    /// Whether the allocation was set up before, so that the data on its disk is its own.
    pub fn was_set_up(&self) -> bool {
        self.running_since != Timestamp::NEVER
    }

    /// Whether only unmounting the volumes is left to do, which an earlier run of the agent had begun.
    pub fn only_holds_volumes(&self) -> bool {
        self.stage == Stage::SettingUp && self.tasks.values().all(|run| run.stage == TaskStage::Dead)
    }

    /// Continues a restored allocation.
    pub fn resume(&mut self, now: Timestamp) -> Vec<Action> {
        self.advance(now)
    }

    /// Tasks that an earlier run of the agent may have left running, and how sure that is.
    pub fn tasks_to_find(&self) -> Vec<(String, Expected)> {
        let expected = |run: &TaskRun| match run.stage {
            TaskStage::Dead => None,
            TaskStage::Unconfirmed => Some(Expected::Running),
            _ => Some(Expected::MaybeRunning),
        };
        self.tasks.iter().filter_map(|(name, run)| Some((name.clone(), expected(run)?))).collect()
    }

    /// Applies an event and returns the actions to perform. `jitter` in 0.0..1.0 spreads restarts.
    pub fn on_event(&mut self, now: Timestamp, jitter: f64, event: Event) -> Vec<Action> {
        let mut actions = match event {
            Event::SetupDone { address } => self.on_set_up(now, address),
            Event::SetupFailed { reason } => self.on_set_up_failed(now, &reason),
            Event::Adopted { task, started_at } => self.on_adopted(&task, started_at),
            Event::Unresponsive { task } => self.on_unresponsive(&task),
            Event::Started { task } => self.on_started(now, &task),
            Event::StartFailed { task, reason, fatal } => self.on_start_failed(now, jitter, &task, &reason, fatal),
            Event::NotReady { task, reason, fatal } => self.on_not_ready(now, jitter, &task, &reason, fatal),
            Event::Ended { task, end } => self.on_ended(now, jitter, &task, &end),
            Event::LostInReboot { task } => self.on_lost_in_reboot(now, jitter, &task),
            Event::RestartDue { task } => self.on_restart_due(now, &task),
            Event::KillDue { task, run } => self.on_kill_due(now, &task, run),
            Event::Updated(alloc) => self.on_updated(now, *alloc),
            Event::DrainFinished => self.on_drain_over(now),
            Event::ShutDown => self.on_shut_down(),
            Event::VolumesReleased => self.on_released(),
            Event::RunTimeExpired => self.on_run_time_over(now),
            Event::DiskExceeded { mb } => self.on_disk_exceeded(now, mb),
            Event::Checked { id, health, output } => self.on_checked(now, &id, health, output),
            Event::RestartTask { task, reason } => self.restart_running(now, &task, RestartCause::Requested, &reason),
            Event::Notice { task, kind, message } => self.on_note(now, &task, kind, &message),
        };
        actions.extend(self.advance(now));
        self.refresh_checks(now);
        actions
    }

    /// The complete state to report to the servers.
    pub fn report(&self) -> AllocUpdate {
        AllocUpdate {
            alloc_id: self.alloc.id,
            client: self.client_status(),
            client_description: self.description.clone(),
            task_states: self.tasks.iter().map(|(name, run)| (name.clone(), run.state.clone())).collect(),
            address: self.address,
            checks: self.checks.iter().map(|(id, run)| (id.clone(), run.state.clone())).collect(),
        }
    }

    pub fn local_state(&self) -> LocalState {
        LocalState {
            restarts: self.tasks.iter().map(|(name, run)| (name.clone(), run.restarts.count())).collect(),
            running_since: self.running_since,
            restarting: self.termination.as_ref().is_some_and(|termination| termination.restart),
        }
    }

    /// When the task last ended, as far as recorded.
    pub fn last_end(&self, task: &str) -> Timestamp {
        self.tasks.get(task).map_or(Timestamp::NEVER, |run| run.state.finished_at)
    }

    /// What follows from the task's failure. `None` if it was ended on purpose.
    pub fn failure_consequence(&self, task: &str) -> Option<String> {
        let run = self.tasks.get(task)?;
        match run.stage {
            TaskStage::Backoff => run.state.events.last().map(|restarting| restarting.message.clone()),
            TaskStage::Dead if run.state.failed => Some(format!("Task not restarting: {}", self.description)),
            _ => None,
        }
    }

    /// Decides the next actions from the current state.
    fn advance(&mut self, now: Timestamp) -> Vec<Action> {
        match self.stage {
            Stage::SettingUp | Stage::Running => match self.termination_due() {
                Some(termination) => {
                    let mut actions = self.terminate(now, termination);
                    actions.extend(self.advance(now));
                    actions
                }
                None if self.host_shutting_down => self.stop_next_wave(now),
                None if self.stage == Stage::Running => self.start_idle(now),
                None => Vec::new(),
            },
            Stage::Draining if self.non_poststop_tasks().all(|run| !run.occupies_node()) => self.on_drain_over(now),
            Stage::Draining | Stage::Releasing | Stage::Ended => Vec::new(),
            Stage::Killing => self.kill_next_wave(now),
        }
    }

    fn on_set_up(&mut self, now: Timestamp, address: Option<IpAddr>) -> Vec<Action> {
        self.address = address.or(self.address);
        self.setup = SetupState::Done;
        if self.stage != Stage::SettingUp {
            // The allocation is in the middle of a restart that began before the agent was restarted.
            return self.run_time_limit(now).into_iter().collect();
        }
        self.stage = Stage::Running;
        if self.running_since == Timestamp::NEVER {
            self.running_since = now;
        }
        let limit = self.run_time_limit(now);
        // Tasks that an earlier run of the agent was about to restart.
        let leaving = self.tasks.iter().filter(|(_, run)| run.state.leaving).map(|(name, _)| name.clone());
        let leaving: Vec<String> = leaving.collect();
        let again = leaving.iter().flat_map(|task| {
            self.restart_running(now, task, RestartCause::Requested, "Resuming an interrupted restart")
        });
        again.chain(limit).collect()
    }

    fn on_set_up_failed(&mut self, now: Timestamp, reason: &str) -> Vec<Action> {
        self.setup = SetupState::Failed;
        if self.stage != Stage::SettingUp {
            return Vec::new();
        }
        self.description = format!("setup failed: {reason}");
        for run in self.tasks.values_mut().filter(|run| !run.occupies_node() && run.stage != TaskStage::Dead) {
            run.record_event(now, "Setup Failure", reason);
            run.mark_dead(now, Outcome::Failed);
        }
        let termination = Termination::new("Sibling Task Failed", "Allocation setup failed".to_owned());
        self.terminate(now, termination)
    }

    fn on_updated(&mut self, now: Timestamp, updated: Allocation) -> Vec<Action> {
        let resized = resized(&self.alloc, &updated);
        let limit = |updated: &Allocation| updated.task_group().and_then(|group| group.max_run_duration);
        let has_other_limit = limit(&self.alloc) != limit(&updated);
        let is_hurried = updated.no_shutdown_delay && !self.alloc.no_shutdown_delay;
        self.alloc = updated;
        if let Some(group) = self.alloc.task_group() {
            for task in &group.tasks {
                if let Some(run) = self.tasks.get_mut(&task.name) {
                    run.restarts.set_policy(group.restart_of(task));
                    run.shutdown_delay = task.shutdown_delay;
                }
            }
        }
        if self.alloc.desired != DesiredStatus::Stop {
            let runs = |task: &String| self.tasks.get(task).is_some_and(TaskRun::occupies_node);
            let resized = resized.into_iter().filter(runs).map(|task| Action::Resize { task });
            return resized.chain(self.run_time_limit(now).filter(|_| has_other_limit)).collect();
        }
        if let Some(termination) = &mut self.termination {
            termination.restart = false;
        }
        match self.stage {
            Stage::SettingUp | Stage::Running => self.drain(now),
            Stage::Draining if is_hurried => self.drain(now),
            _ => Vec::new(),
        }
    }

    /// Limits the allocation's time if its group has a `max_run_duration` and it has begun.
    fn run_time_limit(&self, now: Timestamp) -> Option<Action> {
        let limit = self.alloc.task_group()?.max_run_duration.filter(|_| self.was_set_up())?;
        Some(Action::LimitRunTime(limit.saturating_sub(now.since(self.running_since))))
    }

    fn on_note(&mut self, now: Timestamp, task: &str, kind: &str, message: &str) -> Vec<Action> {
        if let Some(run) = self.tasks.get_mut(task) {
            run.record_event(now, kind, message);
        }
        Vec::new()
    }

    /// The allocation's client status. Pending until all main tasks have started, and again while volumes
    /// are being released: nothing runs then, but other allocations cannot have the volumes yet.
    fn client_status(&self) -> ClientStatus {
        let status = client_status(self.tasks.values().map(|run| &run.state));
        let begins = matches!(self.stage, Stage::SettingUp | Stage::Running);
        let begun = self.non_poststop_tasks().filter(|run| run.role == Role::Main).all(TaskRun::has_started);
        let waits = (status == ClientStatus::Running && begins && !begun) || self.stage == Stage::Releasing;
        if waits { ClientStatus::Pending } else { status }
    }

    /// All tasks except poststop ones.
    fn non_poststop_tasks(&self) -> impl Iterator<Item = &TaskRun> {
        self.tasks.values().filter(|run| run.role != Role::Poststop)
    }
}

/// Derives the client status as Nomad does, with one exception: an allocation is terminal only when
/// every task has ended, because until then it occupies ports and memory of the node.
pub fn client_status<'a>(tasks: impl Iterator<Item = &'a TaskState> + Clone) -> ClientStatus {
    let all_dead = tasks.clone().all(|state| state.phase == TaskPhase::Dead);
    let failed = tasks.clone().any(|state| state.failed) || tasks.clone().next().is_none();
    let runs = tasks.clone().any(|state| state.phase == TaskPhase::Running);
    match (all_dead, failed, runs) {
        (true, true, _) => ClientStatus::Failed,
        (true, false, _) => ClientStatus::Complete,
        (false, false, true) => ClientStatus::Running,
        (false, ..) => ClientStatus::Pending,
    }
}

/// Tasks whose resource limits differ between the two versions.
fn resized(before: &Allocation, after: &Allocation) -> Vec<String> {
    let tasks = |alloc: &'_ Allocation| -> BTreeMap<String, Resources> {
        let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
        tasks.map(|task| (task.name.clone(), task.resources)).collect()
    };
    let before = if before.job.version == after.job.version { return Vec::new() } else { tasks(before) };
    let changed = |(name, resources): &(String, Resources)| before.get(name).is_some_and(|had| had != resources);
    tasks(after).into_iter().filter(changed).map(|(name, _)| name).collect()
}
