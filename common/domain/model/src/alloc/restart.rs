//! Restarts that wait for the servers' permission, so that a group's instances do not all restart at once.
//!
//! ```text
//!  node: TaskState::pending_restart --report--> scheduler --plan--> Allocation::restart_permit --push--> node restarts
//! ```
//!
//! A permit names the allocation's number of restarts and reloads so far. The restart raises that number, so the permit expires
//! by itself and can never be used twice, whatever reports are merged or lost.

use crate::alloc::{Allocation, DesiredStatus, TaskState};
use crate::time::Timestamp;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingRestart {
    pub kind: RestartKind,
    pub reason: String,
    /// When the node restarts the task without a permit, by its own clock, because a secret is about to expire.
    /// `NEVER` if nothing expires.
    pub deadline: Timestamp,
}

/// What restarts. Each kind includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestartKind {
    /// The task keeps running, and gets a signal or runs a script; see [`super::reload`].
    Reload,
    Task,
    /// All tasks, from the prestart tasks on.
    Allocation,
    /// The servers replace the allocation.
    Reschedule,
}

/// The number that a permit has to name.
pub fn restart_count<'a>(tasks: impl Iterator<Item = &'a TaskState>) -> u32 {
    let of_task =
        |state: &TaskState| state.restarts.wrapping_add(state.reload.as_ref().map_or(0, |reload| reload.count));
    tasks.map(of_task).fold(0, u32::wrapping_add)
}

impl Allocation {
    /// Whether restarts need a permit; see [`crate::Job::gates`].
    pub fn is_gated(&self) -> bool {
        self.task_group().is_some_and(|group| self.job.gates(group))
    }

    /// The most extensive restart that one of the tasks has asked for.
    pub fn pending_restart(&self) -> Option<&PendingRestart> {
        let pending = self.task_states.values().filter_map(|state| state.pending_restart.as_deref());
        pending.max_by_key(|restart| restart.kind)
    }

    /// Whether a restart waits for its permit.
    pub fn awaits_restart_permit(&self) -> bool {
        let is_wanted = self.is_live() && self.desired == DesiredStatus::Run;
        is_wanted && self.pending_restart().is_some() && !self.has_restart_permit()
    }

    /// Whether a task has been permitted to restart, or is being stopped for a restart.
    pub fn is_restarting(&self) -> bool {
        let is_permitted = self.has_restart_permit() && self.pending_restart().is_some();
        is_permitted || self.task_states.values().any(|state| state.leaving)
    }

    fn has_restart_permit(&self) -> bool {
        self.restart_permit.is_some_and(|permit| permit == restart_count(self.task_states.values()))
    }
}
