//! The update of a group that was scaled to zero. The catalog has given it a slot, and that is empty.
//!
//! With an instance running, canaries and start-first updates would keep the stable version serving until the new one has
//! proved itself. So the stable version starts first here, and the next plan goes on as at any other count.

use super::job_diff::{GroupChange, group_change};
use super::{GroupSlots, Reconciler};
use model::{Job, TaskGroup};
use std::sync::Arc;

impl Reconciler<'_, '_> {
    /// The stable version that has to run before the newest one is rolled out to this group, if any. It is asked only when
    /// a deployment begins.
    pub(super) fn version_to_wake(&self, group: &TaskGroup, slots_of: &GroupSlots<'_>) -> Option<Arc<Job>> {
        let keeps_old_serving = group.update.is_some_and(|policy| policy.canary > 0) || self.moves_start_first(group);
        let is_asleep = !slots_of.slots.is_empty() && slots_of.slots.iter().all(|slot| slot.is_empty());
        if !keeps_old_serving || !is_asleep || self.has_one_writer(group) {
            return None;
        }

        // A job that was stopped has nothing to keep serving.
        let mut older =
            self.versions.iter().filter(|job| job.version < self.job.version).take_while(|job| !job.stopped);
        let stable = older.find(|job| job.stable && job.group(&group.name).is_some())?;
        // The update itself may be what ends the scaling to zero.
        if !group.scales_to_zero() && !stable.group(&group.name).is_some_and(TaskGroup::scales_to_zero) {
            return None;
        }

        // A change that every allocation would adopt at once has no rollout to prepare for.
        let is_rolled = group_change(stable, &self.job, &group.name) == GroupChange::Destructive
            || self.job.gates_update_from(stable, &group.name);
        is_rolled.then(|| Arc::clone(stable))
    }
}
