//! The roles that `lifecycle` blocks give to tasks, which determine the order in which they start and stop.
//!
//! ```text
//!  prestart ──done──┐                                      ┌─ leader ─► all others ─► sidecars ─► poststop
//!  prestart sidecar ┴─runs──► main ──all run──► poststart ─┘  (stopping, one wave after the other)
//! ```

use model::{JobKind, LifecycleHook, Task};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Runs to completion before the main tasks start.
    Prestart,
    /// Starts before the main tasks, and keeps running beside them.
    PrestartSidecar,
    /// Has no `lifecycle` block.
    Main,
    /// Starts once all main tasks run, and runs to completion.
    Poststart,
    /// Starts once all main tasks run, and keeps running beside them.
    PoststartSidecar,
    /// Runs after all other tasks have ended.
    Poststop,
}

/// The groups in which tasks are stopped, in their order. A wave is signalled once the one before it has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopWave {
    Leader,
    Tasks,
    /// Sidecars outlive the tasks that they serve, so that a proxy or a log shipper sees their last output.
    Sidecars,
    /// A termination does not stop these tasks, but starts them.
    Poststop,
}

impl Role {
    pub fn of(task: &Task) -> Self {
        let Some(lifecycle) = task.lifecycle else { return Role::Main };
        match (lifecycle.hook, lifecycle.sidecar) {
            (LifecycleHook::Prestart, false) => Role::Prestart,
            (LifecycleHook::Prestart, true) => Role::PrestartSidecar,
            (LifecycleHook::Poststart, false) => Role::Poststart,
            (LifecycleHook::Poststart, true) => Role::PoststartSidecar,
            (LifecycleHook::Poststop, _) => Role::Poststop,
        }
    }

    /// Whether a task in this role is restarted after it exits successfully.
    pub fn restarts_after_success(self, kind: JobKind) -> bool {
        match self {
            Role::Prestart | Role::Poststart | Role::Poststop => false,
            Role::PrestartSidecar | Role::PoststartSidecar => true,
            Role::Main => !kind.is_batch(),
        }
    }

    /// Whether the services of the group need a task in this role to be running.
    pub fn backs_group_services(self) -> bool {
        matches!(self, Role::Main | Role::PrestartSidecar)
    }

    /// The wave in which a task in this role is stopped, unless it is the group's leader.
    pub fn stop_wave(self) -> StopWave {
        match self {
            Role::Prestart | Role::Main | Role::Poststart => StopWave::Tasks,
            Role::PrestartSidecar | Role::PoststartSidecar => StopWave::Sidecars,
            Role::Poststop => StopWave::Poststop,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_batch_work_and_hooks_stay_dead_after_success() {
        let service = |role: Role| role.restarts_after_success(JobKind::Service);
        assert!(service(Role::Main) && service(Role::PrestartSidecar) && service(Role::PoststartSidecar));
        assert!(!service(Role::Prestart) && !service(Role::Poststart) && !service(Role::Poststop));
        for kind in [JobKind::Batch, JobKind::Sysbatch] {
            assert!(!Role::Main.restarts_after_success(kind));
            assert!(Role::PrestartSidecar.restarts_after_success(kind));
        }
        assert!(Role::Main.restarts_after_success(JobKind::System));
    }
}
