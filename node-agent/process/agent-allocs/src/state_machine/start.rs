//! Starts the tasks of an allocation once it is set up, each when the tasks before it allow.

use super::lifecycle::Role;
use super::restart::RESUMED_RESTART;
use super::task_run::{RestartCause, TaskOutcome, TaskStage};
use super::termination::TerminationCause;
use super::{Action, AllocStateMachine, SetupState, Stage};
use model::{TaskPhase, Timestamp};
use std::net::IpAddr;

impl AllocStateMachine {
    pub(super) fn on_setup_done(&mut self, now: Timestamp, address: Option<IpAddr>) -> Vec<Action> {
        self.address = address.or(self.address);
        self.setup = SetupState::Done;

        // The allocation may have left this stage during the setup, for example to finish a restart that began under
        // an earlier run of the agent.
        let mut actions = Vec::new();
        if self.stage == Stage::SettingUp {
            self.stage = Stage::Running;
            if !self.was_set_up() {
                self.running_since = now;
            }
            // A task is marked as leaving if an earlier run of the agent was about to restart it.
            for task in self.task_names(|run| run.state.leaving) {
                actions.extend(self.restart_task(now, &task, RestartCause::Requested, RESUMED_RESTART));
            }
        }

        actions.extend(self.run_time_timer(now));
        actions
    }

    pub(super) fn on_setup_failed(&mut self, now: Timestamp, reason: &str) {
        self.setup = SetupState::Failed;
        if self.stage != Stage::SettingUp {
            return;
        }
        self.description = format!("setup failed: {reason}");

        // Tasks that wait for their start fail. Adopted tasks have a process, so the termination has to kill them.
        for run in self.tasks.values_mut() {
            if !run.may_have_process() && !run.is_dead() {
                run.record_event(now, "Setup Failure", reason);
                run.mark_dead(now, TaskOutcome::Failed);
            }
        }
        self.begin_termination(now, TerminationCause::SetupFailed);
    }

    /// Starts the idle tasks whose lifecycle hook has been reached.
    pub(super) fn start_ready_tasks(&mut self, now: Timestamp) -> Vec<Action> {
        let ready = self.task_names(|run| run.stage == TaskStage::Idle && self.may_start(run.role));
        ready.iter().map(|task| self.start_when_due(now, task)).collect()
    }

    fn may_start(&self, role: Role) -> bool {
        match role {
            Role::Prestart | Role::PrestartSidecar => true,
            Role::Main => self.is_prestart_done(),
            Role::Poststart | Role::PoststartSidecar => self.is_prestart_done() && self.have_main_tasks_started(),
            // The termination starts these.
            Role::Poststop => false,
        }
    }

    fn is_prestart_done(&self) -> bool {
        self.tasks_with_role(Role::Prestart).all(|run| run.is_dead())
            && self.tasks_with_role(Role::PrestartSidecar).all(|run| run.is_up())
    }

    fn have_main_tasks_started(&self) -> bool {
        self.tasks_with_role(Role::Main).all(|run| run.is_up() || run.has_started())
    }

    /// Starts an idle task, or waits for the rest of a restart delay that began under an earlier run of the agent.
    pub(super) fn start_when_due(&mut self, now: Timestamp, task: &str) -> Action {
        if let Some(run) = self.tasks.get_mut(task)
            && let Some(delay) = run.restarts.remaining(now)
        {
            run.stage = TaskStage::Backoff;
            return Action::RestartAfter { task: task.to_owned(), delay };
        }
        self.start(now, task)
    }

    fn start(&mut self, now: Timestamp, task: &str) -> Action {
        if let Some(run) = self.tasks.get_mut(task) {
            run.begin_start(now);
        }
        Action::Start { task: task.to_owned() }
    }

    /// Starts a task whose restart delay has passed.
    pub(super) fn on_restart_due(&mut self, now: Timestamp, task: &str) -> Option<Action> {
        // Nothing starts while the machine shuts down, except the poststop tasks of an allocation that is ending.
        if self.host_shutting_down && self.stage != Stage::Killing {
            return None;
        }
        // Timers are not canceled, so the task may have been stopped during its delay.
        let run = self.tasks.get_mut(task)?;
        if run.stage != TaskStage::Backoff {
            return None;
        }

        run.restarts.clear_pending();
        if self.stage == Stage::SettingUp {
            // The task starts with the other idle ones when the setup is done.
            run.stage = TaskStage::Idle;
            return None;
        }
        Some(self.start(now, task))
    }

    pub(super) fn on_started(&mut self, now: Timestamp, task: &str) {
        let Some(run) = self.tasks.get_mut(task) else { return };
        // The task's observer ends the wait, also if the port is in another task's network.
        let mut ports =
            self.alloc.unchecked_services().filter_map(|service| self.alloc.service_port(service.port_label.as_ref()?));
        let awaited = ports.next().map(|port| port.to);
        run.state.change_findings(|findings| findings.awaited_port = awaited);
        run.stage = TaskStage::Running;
        run.node_not_ready_since = None;
        run.state.phase = TaskPhase::Running;
        run.state.started_at = now;
        run.record_event(now, "Started", "Task started by the node");
    }

    pub(super) fn on_adopted(&mut self, task: &str, started_at: Timestamp) {
        let Some(run) = self.tasks.get_mut(task) else { return };
        run.stage = TaskStage::Running;
        // If the start was recorded, its time stays, so that a restart of the agent does not change the report.
        if run.state.phase != TaskPhase::Running {
            run.state.phase = TaskPhase::Running;
            run.state.started_at = started_at;
        }
    }

    pub(super) fn on_unresponsive(&mut self, task: &str) {
        if let Some(run) = self.tasks.get_mut(task)
            && !run.is_dead()
        {
            run.stage = TaskStage::Unconfirmed;
        }
    }
}
