//! Applies the servers' changes to an allocation: an in-place update of its job, or a stop.

use super::limits::max_run_duration;
use super::termination::AfterTermination;
use super::{Action, AllocStateMachine, Stage};
use model::{Allocation, DesiredStatus, Resources, Timestamp};

impl AllocStateMachine {
    pub(super) fn on_updated(&mut self, now: Timestamp, updated: Allocation) -> Vec<Action> {
        let previous = std::mem::replace(&mut self.alloc, updated);
        self.refresh_task_settings();
        if self.alloc.desired == DesiredStatus::Stop {
            self.on_stop_requested(now, &previous)
        } else {
            self.on_updated_in_place(now, &previous)
        }
    }

    /// Copies the settings that may change while a task runs.
    fn refresh_task_settings(&mut self) {
        let Some(group) = self.alloc.task_group() else { return };
        for task in &group.tasks {
            if let Some(run) = self.tasks.get_mut(&task.name) {
                run.restarts.set_policy(group.restart_of(task));
                run.shutdown_delay = task.shutdown_delay;
            }
        }
    }

    fn on_stop_requested(&mut self, now: Timestamp, previous: &Allocation) -> Vec<Action> {
        // A stop overrides a restart of the whole allocation: the tasks that are being killed stay dead.
        if let Some(termination) = &mut self.termination {
            termination.afterwards = AfterTermination::End;
        }

        // A second stop with `-no-shutdown-delay` begins the drain again without the group's delay. A task's delay that
        // is already running is not cut short.
        let skips_delay_now = self.alloc.no_shutdown_delay && !previous.no_shutdown_delay;
        match self.stage {
            Stage::SettingUp | Stage::Running => self.begin_drain(now),
            Stage::Draining if skips_delay_now => self.begin_drain(now),
            Stage::Draining | Stage::Killing | Stage::Releasing | Stage::Ended => Vec::new(),
        }
    }

    fn on_updated_in_place(&self, now: Timestamp, previous: &Allocation) -> Vec<Action> {
        let mut actions = Vec::new();

        // Only a new version of the job can change resources. A task without a process gets them at its next start.
        if previous.job.version != self.alloc.job.version {
            for (task, run) in &self.tasks {
                if run.may_have_process() && have_resources_changed(previous, &self.alloc, task) {
                    actions.push(Action::Resize { task: task.clone() });
                }
            }
        }

        // The timer of the old limit keeps running. It does no harm, because the limit is checked again when it fires.
        if max_run_duration(previous) != max_run_duration(&self.alloc) {
            actions.extend(self.run_time_timer(now));
        }
        actions
    }
}

fn have_resources_changed(previous: &Allocation, updated: &Allocation, task: &str) -> bool {
    match (resources_of(previous, task), resources_of(updated, task)) {
        (Some(before), Some(after)) => before != after,
        _ => false,
    }
}

fn resources_of(alloc: &Allocation, name: &str) -> Option<Resources> {
    let task = alloc.task_group()?.tasks.iter().find(|task| task.name == name)?;
    Some(task.resources)
}
