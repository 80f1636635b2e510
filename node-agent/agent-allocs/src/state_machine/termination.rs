//! How an allocation ends, or restarts as a whole: when, and in which order its tasks are killed.

use super::{Action, AllocStateMachine, Outcome, RestartCause, SetupState, Stage, TaskRun, TaskStage};
use crate::state_machine::lifecycle::Role;
use agent_core::util::clock::human;
use model::Timestamp;
use std::time::Duration;

/// Why the allocation's tasks are all being ended.
#[derive(Clone, Debug)]
pub struct Termination {
    /// Event kind for the task history.
    pub kind: &'static str,
    pub reason: String,
    /// Main tasks that this ends count as failed.
    pub failed: bool,
    pub restart: bool,
}

impl Termination {
    pub fn new(kind: &'static str, reason: String) -> Self {
        Self { kind, reason, failed: false, restart: false }
    }

    pub fn restart(reason: &str) -> Self {
        Self { restart: true, ..Self::new("Restart Signaled", reason.to_owned()) }
    }
}

impl AllocStateMachine {
    /// Why all tasks have to end, if they do: one task failed for good, the leader ended, or the main tasks
    /// are done.
    pub(super) fn termination_due(&self) -> Option<Termination> {
        let find_task = |predicate: &dyn Fn(&TaskRun) -> bool| {
            self.tasks.iter().find(|(_, run)| run.role != Role::Poststop && predicate(run)).map(|(name, _)| name)
        };
        let dead = |run: &TaskRun| run.stage == TaskStage::Dead;
        if let Some(name) = find_task(&|run| dead(run) && run.state.failed) {
            return Some(Termination::new("Sibling Task Failed", format!("Task's sibling {name} failed")));
        }
        if let Some(name) = find_task(&|run| dead(run) && run.leader) {
            return Some(Termination::new("Leader Task Dead", format!("Leader task {name} is dead")));
        }
        // Without main tasks, the group is done when the hooks are.
        let has_main = self.non_poststop_tasks().any(|run| run.role == Role::Main);
        let deciding: &[Role] = if has_main { &[Role::Main] } else { &[Role::Prestart, Role::Poststart] };
        let over = self.non_poststop_tasks().filter(|run| deciding.contains(&run.role)).all(dead);
        let is_under_way = |run: &TaskRun| match run.stage {
            TaskStage::Dead => false,
            // It was cut off, as by a shutdown of the machine, and starts again.
            TaskStage::Idle => run.has_started(),
            _ => true,
        };
        let finishing = self.non_poststop_tasks().any(|run| run.role == Role::Poststart && is_under_way(run));
        (over && !finishing).then(|| Termination::new("Main Tasks Dead", "All main tasks have exited".to_owned()))
    }

    pub(super) fn drain(&mut self, now: Timestamp) -> Vec<Action> {
        self.stage = Stage::Draining;
        self.description = self.alloc.desired_description.clone();
        let group = self.alloc.task_group();
        let serves = group.is_some_and(|group| group.all_services().next().is_some());
        let delay =
            group.filter(|_| !self.alloc.no_shutdown_delay).map_or(Duration::ZERO, |group| group.shutdown_delay);
        let wait = if serves { delay.max(self.drain_grace) } else { delay };
        let running: Vec<&mut TaskRun> =
            self.tasks.values_mut().filter(|run| run.stage == TaskStage::Running).collect();
        if running.is_empty() || wait.is_zero() {
            return self.on_drain_over(now);
        }
        if !delay.is_zero() {
            let text = format!("Waiting for the group's shutdown_delay of {} before killing the task", human(delay));
            running.into_iter().for_each(|run| run.record_event(now, "Waiting for shutdown delay", &text));
        }
        vec![Action::DrainFor(wait)]
    }

    pub(super) fn on_drain_over(&mut self, now: Timestamp) -> Vec<Action> {
        if self.stage != Stage::Draining {
            return Vec::new();
        }
        let mut actions = self.terminate(now, Termination::new("", "the allocation is being stopped".to_owned()));
        actions.extend(self.advance(now));
        actions
    }

    pub(super) fn on_run_time_over(&mut self, now: Timestamp) -> Vec<Action> {
        let limit = self.alloc.task_group().and_then(|group| group.max_run_duration);
        let live = matches!(self.stage, Stage::SettingUp | Stage::Running | Stage::Draining);
        let Some(limit) = limit.filter(|_| live) else { return Vec::new() };
        // The limit was raised, or the clock was set back.
        if now.since(self.running_since) < limit {
            return self.run_time_limit(now).into_iter().collect();
        }
        let reason = format!("the allocation exceeded its max_run_duration of {}", human(limit));
        self.description.clone_from(&reason);
        self.terminate(now, Termination { failed: true, ..Termination::new("Max Run Duration Exceeded", reason) })
    }

    pub(super) fn on_shut_down(&mut self) -> Vec<Action> {
        self.host_shutting_down = true;
        Vec::new()
    }

    /// Stops the next wave of tasks for a shutdown of the machine. For the tasks it is a restart, whose second
    /// half follows after the boot.
    pub(super) fn stop_next_wave(&mut self, now: Timestamp) -> Vec<Action> {
        let wave = |run: &TaskRun| run.role.stop_wave(run.leader);
        let present = self.tasks.iter().filter(|(_, run)| run.occupies_node());
        let Some(current) = present.clone().map(|(_, run)| wave(run)).min() else { return Vec::new() };
        let targets = present.filter(|(_, run)| wave(run) == current && !run.killing);
        let targets: Vec<String> = targets.map(|(name, _)| name.clone()).collect();
        let stop = |task: &String| {
            self.tasks.get_mut(task)?.restart_cause = Some(RestartCause::Requested);
            self.kill(now, task, "the node is shutting down")
        };
        targets.iter().filter_map(stop).collect()
    }

    /// Whether the machine can go down without cutting off a task.
    pub fn is_ready_for_shutdown(&self) -> bool {
        let is_settled = matches!(self.stage, Stage::SettingUp | Stage::Running | Stage::Ended);
        self.host_shutting_down && is_settled && !self.tasks.values().any(TaskRun::occupies_node)
    }

    pub(super) fn on_disk_exceeded(&mut self, now: Timestamp, used: u64) -> Vec<Action> {
        let limit = self.alloc.task_group().map_or(0, |group| group.disk_mb);
        if !matches!(self.stage, Stage::SettingUp | Stage::Running) || used <= limit {
            return Vec::new();
        }
        let reason = format!(
            "the allocation uses {used} MB of disk, above its limit of {limit} MB; write less, or increase its ephemeral_disk size"
        );
        self.description.clone_from(&reason);
        self.terminate(now, Termination { failed: true, ..Termination::new("Disk Resources Exceeded", reason) })
    }

    /// Begins to end all tasks. [`AllocStateMachine::kill_next_wave`] decides the order.
    pub(super) fn terminate(&mut self, now: Timestamp, termination: Termination) -> Vec<Action> {
        self.stage = Stage::Killing;
        for run in self.tasks.values_mut().filter(|run| run.stage != TaskStage::Dead && run.role != Role::Poststop) {
            if !termination.kind.is_empty() {
                run.record_event(now, termination.kind, &termination.reason);
            }
            if !run.occupies_node() {
                let outcome =
                    if termination.failed && run.role == Role::Main { Outcome::Failed } else { Outcome::Stopped };
                run.mark_dead(now, outcome);
            }
        }
        if self.description.is_empty() && termination.kind == "Main Tasks Dead" {
            self.description = "All tasks have completed".to_owned();
        }
        self.termination = Some(termination);
        Vec::new()
    }

    /// Ends the next wave of tasks. After the last wave come the poststop tasks, then a restart of the
    /// allocation or its end.
    pub(super) fn kill_next_wave(&mut self, now: Timestamp) -> Vec<Action> {
        let wave = |run: &TaskRun| run.role.stop_wave(run.leader);
        if let Some(current) = self.non_poststop_tasks().filter(|run| run.stage != TaskStage::Dead).map(wave).min() {
            let reason = self.termination.as_ref().map(|termination| termination.reason.clone()).unwrap_or_default();
            let in_wave = |run: &TaskRun| run.role != Role::Poststop && run.occupies_node() && wave(run) == current;
            let targets: Vec<String> =
                self.tasks.iter().filter(|(_, run)| in_wave(run)).map(|(name, _)| name.clone()).collect();
            return targets.iter().filter_map(|task| self.kill(now, task, &reason)).collect();
        }
        if self.termination.as_ref().is_some_and(|termination| termination.restart) {
            return self.restart_allocation(now);
        }
        self.run_poststop(now)
    }

    fn restart_allocation(&mut self, now: Timestamp) -> Vec<Action> {
        self.termination = None;
        for run in self.tasks.values_mut() {
            run.reset(now);
        }
        self.stage = if self.setup == SetupState::Done { Stage::Running } else { Stage::SettingUp };
        self.advance(now)
    }

    fn run_poststop(&mut self, now: Timestamp) -> Vec<Action> {
        let has_started = self.non_poststop_tasks().any(TaskRun::has_started);
        let idle = |run: &TaskRun| run.role == Role::Poststop && run.stage == TaskStage::Idle;
        let waiting: Vec<String> =
            self.tasks.iter().filter(|(_, run)| idle(run)).map(|(name, _)| name.clone()).collect();
        let mut actions = Vec::new();
        for task in waiting {
            match self.setup {
                SetupState::Done if has_started => actions.push(self.start_when_due(now, &task)),
                SetupState::Pending if has_started => {}
                // Nothing ran that would need cleaning up, or there is no directory to run the cleanup in.
                _ => {
                    self.tasks.values_mut().filter(|run| idle(run)).for_each(|run| run.mark_dead(now, Outcome::Stopped))
                }
            }
        }
        if self.tasks.values().all(|run| run.stage == TaskStage::Dead) {
            let mounts = self.alloc.task_group().is_some_and(|group| group.csi_volumes().next().is_some());
            let (stage, action) =
                if mounts { (Stage::Releasing, Action::ReleaseVolumes) } else { (Stage::Ended, Action::TearDown) };
            self.stage = stage;
            actions.push(action);
        }
        actions
    }

    pub(super) fn on_released(&mut self) -> Vec<Action> {
        if self.stage != Stage::Releasing {
            return Vec::new();
        }
        self.stage = Stage::Ended;
        vec![Action::TearDown]
    }

    /// Begins to kill a task. A task that serves clients is signalled after its drain delay, others at
    /// once.
    pub(super) fn kill(&mut self, now: Timestamp, task: &str, reason: &str) -> Option<Action> {
        let (grace, restarts) = (self.deregistration_delay(task), self.will_restart(task));
        let run = self.tasks.get_mut(task).filter(|run| !run.killing)?;
        run.killing = true;
        // Persisted for the next agent, which would otherwise treat a task that has exited by then as complete.
        run.state.leaving = restarts && run.is_up();
        let task_delay = if self.alloc.no_shutdown_delay { Duration::ZERO } else { run.shutdown_delay };
        if run.stage != TaskStage::Starting && !task_delay.is_zero() {
            let text = format!("Waiting for shutdown_delay of {} before killing the task", human(task_delay));
            run.record_event(now, "Waiting for shutdown delay", &text);
        }
        if run.stage != TaskStage::Starting && !task_delay.max(grace).is_zero() {
            return Some(Action::KillAfter { task: task.to_owned(), run: run.number, delay: task_delay.max(grace) });
        }
        run.record_event(now, "Killing", &format!("Sent kill signal: {reason}"));
        Some(Action::Kill { task: task.to_owned() })
    }

    /// How long to wait before signalling the task, so that all nodes' load balancers remove it first. Zero
    /// for a task that fails its checks: it has been removed already.
    fn deregistration_delay(&self, task: &str) -> Duration {
        let (Some(run), Some(group)) = (self.tasks.get(task), self.alloc.task_group()) else { return Duration::ZERO };
        let has_own = group.tasks.iter().any(|task_delay| task_delay.name == task && !task_delay.services.is_empty());
        let of_group = !group.services.is_empty() && matches!(run.role, Role::Main | Role::PrestartSidecar);
        if self.will_restart(task) && (has_own || of_group) { self.drain_grace } else { Duration::ZERO }
    }

    /// Whether the task is killed to start again, whatever its exit code.
    fn will_restart(&self, task: &str) -> bool {
        match &self.termination {
            Some(termination) => termination.restart,
            None => self.tasks.get(task).is_some_and(|run| run.restart_cause == Some(RestartCause::Requested)),
        }
    }

    pub(super) fn on_kill_due(&mut self, now: Timestamp, task: &str, number: u32) -> Vec<Action> {
        let is_target = |run: &&mut TaskRun| run.number == number && run.killing && run.occupies_node();
        let targets = self.tasks.get_mut(task).filter(is_target);
        let Some(run) = targets else { return Vec::new() };
        run.record_event(now, "Killing", "Sent kill signal");
        vec![Action::Kill { task: task.to_owned() }]
    }
}
