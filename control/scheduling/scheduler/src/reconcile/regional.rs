//! Multiregion jobs: a version that has to wait for other regions, and slots in place of lost regions.

use super::{GroupChanges, Reconciler, live_of_job, reconcile};
use crate::ClusterView;
use crate::deployment::stage::{GroupUpdate, Stage};
use cluster_state::{JobRecord, Plan};
use model::{Allocation, DesiredStatus, Job, RolloutPhase, TaskGroup, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a region's state of a multiregion job means for its plans. The default is that of other jobs.
#[derive(Clone, Debug, Default)]
pub struct RegionalView {
    /// The phase of a rollout that is in progress.
    pub(crate) rollout: Option<RolloutPhase>,
    /// See [`JobRecord::is_held`].
    pub(crate) is_held: bool,
    /// By group.
    extra_slots: BTreeMap<String, u32>,
}

impl RegionalView {
    pub fn of(stored: &JobRecord) -> Self {
        let counted = stored.newest().multiregion.iter().flat_map(|block| &block.counted_groups);
        Self {
            rollout: stored.regional.rollout.as_ref().map(|rollout| rollout.phase).filter(|phase| phase.is_active()),
            is_held: stored.is_held(),
            extra_slots: counted.map(|group| (group.clone(), stored.extra_slots(group))).collect(),
        }
    }

    /// How many allocations the group should have.
    pub(crate) fn slots(&self, group: &TaskGroup) -> u32 {
        group.count.saturating_add(self.extra_slots.get(&group.name).copied().unwrap_or(0))
    }
}

/// Keeps the previous version running as it is, and adds the pending deployment of `job`.
pub(crate) fn hold(
    plan: &mut Plan,
    view: &ClusterView<'_>,
    job: &Job,
    now: Timestamp,
    seed: u64,
) -> BTreeMap<String, GroupChanges> {
    let mut deployment = None;
    if view.deployment.is_none_or(|latest| latest.job_version != job.version) {
        // What the deployment has to replace is known only from a plan of its version.
        let mut trial = plan.clone();
        reconcile(&mut trial, view, job, now, seed);
        deployment = trial.deployment;
    }

    let changes = match previous_version(plan, view, job) {
        Some(previous) => reconcile(plan, view, previous, now, seed),
        None => BTreeMap::new(),
    };
    plan.deployment = deployment;
    changes
}

/// The newest version that runs, apart from canaries; if none does, the newest stable one. The versions from before the
/// job was last stopped do not count.
fn previous_version<'a>(plan: &Plan, view: &ClusterView<'a>, job: &Job) -> Option<&'a Job> {
    let is_established = |alloc: &&Allocation| alloc.desired == DesiredStatus::Run && !alloc.is_canary();
    let running = live_of_job(plan, view).into_iter().filter(is_established).map(|alloc| alloc.job.version).max();
    let mut older = view.versions.iter().filter(|older| older.version < job.version && !older.stopped);
    let found = match running {
        Some(version) => older.rfind(|older| older.version == version),
        None => older.find(|older| older.stable && older.restarts == job.restarts),
    };
    found.map(AsRef::as_ref)
}

impl Reconciler<'_, '_> {
    /// Whether the plan maintains an older version, because the newest one is held.
    pub(super) fn keeps_previous(&self) -> bool {
        self.regional.is_held && self.versions.first().is_some_and(|newest| newest.version != self.job.version)
    }

    /// The version for a slot that was added, in place of another region or by the autoscaler, while the newest version
    /// is being tested, is paused or has failed.
    pub(super) fn job_for_added_slot(&self, group: &TaskGroup, slot: u32, update: &GroupUpdate) -> Option<Arc<Job>> {
        let may_be_added = slot >= group.count || group.scales_itself();
        if !may_be_added || update.stage == Stage::Rolling {
            return None;
        }

        let is_proven = |job: &&Arc<Job>| job.stable && job.version <= self.job.version && !job.stopped;
        let stable = self.versions.iter().filter(is_proven).find(|job| job.group(&group.name).is_some());
        // Its `max` may be lower than the count.
        let has_slot = |job: &&Arc<Job>| job.group(&group.name).is_some_and(|older| slot < older.count);
        let stable = stable.filter(|job| slot >= group.count || has_slot(job));

        // Without a stable version for the slot, a paused deployment uses its own. Otherwise the caller decides.
        stable.or((update.stage == Stage::Paused).then_some(&self.job)).cloned()
    }
}
