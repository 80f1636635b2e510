//! Decides in which order, and after which delays, tasks get their kill signal.

use super::lifecycle::Role;
use super::task_run::{RestartCause, TaskRun, TaskStage};
use super::{Action, AllocStateMachine};
use agent_core::util::clock::human;
use model::Timestamp;
use std::time::Duration;

impl AllocStateMachine {
    /// Kills the earliest wave of tasks that is not dead yet, for a termination of the allocation.
    pub(super) fn kill_next_wave(&mut self, now: Timestamp) -> Vec<Action> {
        let wave = self.non_poststop_tasks().filter(|run| !run.is_dead()).map(TaskRun::stop_wave).min();
        let Some(wave) = wave else { return Vec::new() };
        let targets =
            self.task_names(|run| run.role != Role::Poststop && run.may_have_process() && run.stop_wave() == wave);

        let reason = self.termination.as_ref().map(|termination| termination.cause.reason()).unwrap_or_default();
        let mut actions = Vec::new();
        for task in targets {
            actions.extend(self.begin_kill(now, &task, &reason));
        }
        actions
    }

    /// Kills the earliest wave of tasks that still has processes, for a shutdown of the machine. For the tasks this is
    /// a restart, whose second half follows after the boot.
    pub(super) fn kill_next_wave_for_shutdown(&mut self, now: Timestamp) -> Vec<Action> {
        let wave = self.tasks.values().filter(|run| run.may_have_process()).map(TaskRun::stop_wave).min();
        let Some(wave) = wave else { return Vec::new() };
        let targets = self.task_names(|run| run.may_have_process() && run.stop_wave() == wave && !run.is_being_killed);

        let mut actions = Vec::new();
        for task in targets {
            if let Some(run) = self.tasks.get_mut(&task) {
                run.restart_cause = Some(RestartCause::Requested);
            }
            actions.extend(self.begin_kill(now, &task, "the node is shutting down"));
        }
        actions
    }

    /// Begins to kill a task: signals it now, or sets a timer for that. Returns `None` if it is being killed already.
    pub(super) fn begin_kill(&mut self, now: Timestamp, task: &str, reason: &str) -> Option<Action> {
        let will_restart = self.will_restart(task);
        // A task that restarts needs time for the load balancers to remove it first. After a stop the drain has seen to
        // that, and a task that fails its checks has been removed already.
        let deregistration_delay =
            if will_restart && self.serves_clients(task) { self.drain_grace } else { Duration::ZERO };

        let run = self.tasks.get_mut(task)?;
        if run.is_being_killed {
            return None;
        }
        run.is_being_killed = true;
        // `leaving` makes the load balancers remove the task. It is also stored, so that the next run of the agent does
        // not mistake a task that has exited by then for a complete one.
        run.state.leaving = will_restart && run.is_up();

        // A task that is still starting has no clients, so it is signalled without any delay.
        if run.stage != TaskStage::Starting {
            let shutdown_delay = if self.alloc.no_shutdown_delay { Duration::ZERO } else { run.shutdown_delay };
            if !shutdown_delay.is_zero() {
                let message =
                    format!("Waiting for shutdown_delay of {} before killing the task", human(shutdown_delay));
                run.record_event(now, "Waiting for shutdown delay", &message);
            }
            let delay = shutdown_delay.max(deregistration_delay);
            if !delay.is_zero() {
                return Some(Action::KillAfter { task: task.to_owned(), run: run.run_number, delay });
            }
        }

        run.record_event(now, "Killing", &format!("Sent kill signal: {reason}"));
        Some(Action::Kill { task: task.to_owned() })
    }

    /// Signals a task whose delay has passed.
    pub(super) fn on_kill_due(&mut self, now: Timestamp, task: &str, run_number: u32) -> Option<Action> {
        // During the delay the task may have exited by itself, and even have started again.
        let run = self.tasks.get_mut(task)?;
        if run.run_number != run_number || !run.is_being_killed || !run.may_have_process() {
            return None;
        }
        run.record_event(now, "Killing", "Sent kill signal");
        Some(Action::Kill { task: task.to_owned() })
    }

    /// Whether the task is killed in order to start again, whatever its exit code is.
    fn will_restart(&self, task: &str) -> bool {
        if self.termination.is_some() {
            return self.is_restarting_as_a_whole();
        }
        self.tasks.get(task).is_some_and(|run| run.restart_cause == Some(RestartCause::Requested))
    }

    /// Whether the task is behind a service: one of its own, or one of its group.
    fn serves_clients(&self, name: &str) -> bool {
        let Some(run) = self.tasks.get(name) else { return false };
        let Some(group) = self.alloc.task_group() else { return false };
        let has_own_service = group.tasks.iter().any(|task| task.name == name && !task.services.is_empty());
        let backs_group_service = !group.services.is_empty() && run.role.backs_group_services();
        has_own_service || backs_group_service
    }
}
