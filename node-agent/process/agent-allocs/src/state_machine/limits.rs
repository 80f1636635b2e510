//! Fails an allocation that exceeds its group's `max_run_duration` or the size of its `ephemeral_disk`.

use super::termination::TerminationCause;
use super::{Action, AllocStateMachine, Stage};
use model::{Allocation, Timestamp};
use std::time::Duration;

impl AllocStateMachine {
    /// The timer for the rest of `max_run_duration`, if the group has one and the allocation has begun to run.
    pub(super) fn run_time_timer(&self, now: Timestamp) -> Option<Action> {
        let limit = max_run_duration(&self.alloc)?;
        if !self.was_set_up() {
            return None;
        }
        let elapsed = now.since(self.running_since);
        Some(Action::LimitRunTime(limit.saturating_sub(elapsed)))
    }

    pub(super) fn on_run_time_expired(&mut self, now: Timestamp) -> Option<Action> {
        if !matches!(self.stage, Stage::SettingUp | Stage::Running | Stage::Draining) {
            return None;
        }
        // Since the timer was set, the limit may have been removed or raised, or the clock set back.
        let limit = max_run_duration(&self.alloc)?;
        if now.since(self.running_since) < limit {
            return self.run_time_timer(now);
        }
        self.fail_allocation(now, TerminationCause::RunTimeExceeded { limit });
        None
    }

    pub(super) fn on_disk_exceeded(&mut self, now: Timestamp, used_mb: u64) {
        // An update may have raised the limit while the disk was being scanned.
        let limit_mb = self.alloc.task_group().map_or(0, |group| group.disk_mb);
        if !self.stage.is_ending() && used_mb > limit_mb {
            self.fail_allocation(now, TerminationCause::DiskExceeded { used_mb, limit_mb });
        }
    }

    fn fail_allocation(&mut self, now: Timestamp, cause: TerminationCause) {
        self.description = cause.reason();
        self.begin_termination(now, cause);
    }
}

pub fn max_run_duration(alloc: &Allocation) -> Option<Duration> {
    alloc.task_group()?.max_run_duration
}
