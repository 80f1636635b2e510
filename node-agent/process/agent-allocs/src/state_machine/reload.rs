//! Reloads, and their verification: the servers go on to the next allocation only when every check of this one has passed
//! in a probe that came after the change. See [`model::alloc::reload`].

use super::{Action, AllocStateMachine, Stage};
use model::{Health, OnUpdate, Timestamp};

impl AllocStateMachine {
    /// Begins a reload whose turn has come.
    pub(super) fn begin_reload(&mut self, task: &str) -> Option<Action> {
        let run = self.tasks.get_mut(task)?;
        run.state.reload.get_or_insert_default().begin_permitted();
        run.is_reloading = true;
        Some(Action::Reload { task: task.to_owned() })
    }

    /// The task has got its signals, and its scripts have ended.
    pub(super) fn on_reloaded(&mut self, task: &str) {
        if let Some(run) = self.tasks.get_mut(task) {
            run.is_reloading = false;
        }
        self.passed_since_reload.clear();
    }

    pub(super) fn note_probe(&mut self, id: &str, health: Health) {
        if health == Health::Critical {
            self.passed_since_reload.remove(id);
        } else if self.has_unverified_reload() {
            self.passed_since_reload.insert(id.to_owned());
        }
    }

    /// Confirms an update in place if the servers wait for that, and verifies reloads.
    pub(super) fn refresh_reloads(&mut self, now: Timestamp) {
        let version = self.alloc.job.version;
        for run in self.tasks.values_mut().filter(|_| self.alloc.has_unconfirmed_update) {
            let reload = run.state.reload.get_or_insert_default();
            if reload.job_version != Some(version) {
                reload.begin_update(version);
                self.passed_since_reload.clear();
            }
        }

        let is_done = self.stage == Stage::Running && !self.tasks.values().any(|run| run.is_reloading);
        if is_done && self.has_unverified_reload() && self.have_all_checks_passed() {
            for reload in self.tasks.values_mut().filter_map(|run| run.state.reload.as_mut()) {
                reload.verified_at = now;
            }
        }
    }

    fn has_unverified_reload(&self) -> bool {
        self.tasks.values().filter_map(|run| run.state.reload.as_ref()).any(|reload| !reload.is_verified())
    }

    fn have_all_checks_passed(&self) -> bool {
        self.alloc.task_group().into_iter().flat_map(|group| group.all_services()).all(|service| {
            let mut checks = service.checks.iter().filter(|check| check.on_update != OnUpdate::Ignore);
            checks.all(|check| self.passed_since_reload.contains(&check.id(&service.name)))
        })
    }
}
