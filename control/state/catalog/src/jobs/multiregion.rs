//! This region's state of multiregion jobs: its phase in a rollout, which follows its deployment, and the allocations
//! that it runs in place of other regions. The decisions are made elsewhere.

use super::Jobs;
use super::validation::check_eval;
use crate::{ApplyContext, Catalog};
use cluster_state::{Deployment, Evaluation, JobRecord, Refusal};
use model::{Allocation, DeploymentStatus, Job, JobId, RegionalRollout, RolloutPhase, TaskGroup};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Jobs {
    pub fn multiregion(&self) -> impl Iterator<Item = &Arc<JobRecord>> {
        self.by_id.values().filter(|stored| stored.newest().multiregion.is_some())
    }

    /// How many allocations a group of the job should have, including those that it runs on behalf of other regions.
    pub fn slots(&self, job: &Job, group: &TaskGroup) -> u32 {
        let stored = job.multiregion.as_ref().and_then(|_| self.by_id.get(&job.id));
        stored.map_or(group.count, |stored| stored.slots(group))
    }

    /// Whether the slot exists for this group, which may be that of an older version of the job.
    pub(crate) fn has_slot(&self, id: &JobId, group: &TaskGroup, slot: u32) -> bool {
        if slot < group.count {
            return true;
        }

        // The slots that are taken over from other regions follow the group's own.
        let Some(stored) = self.by_id.get(id) else { return false };
        let newest_count = stored.newest().group(&group.name).map_or(0, |newest| newest.count);
        let extra = stored.extra_slots(&group.name);
        extra > 0 && slot < group.count.max(newest_count).saturating_add(extra)
    }

    pub(crate) fn slot_exists(&self, alloc: &Allocation) -> bool {
        let group = self.get(alloc.job_id()).and_then(|job| job.group(&alloc.group));
        group.is_some_and(|group| self.has_slot(alloc.job_id(), group, alloc.slot))
    }

    /// Makes a deployment of a job with `takeover` wait for as many allocations as its groups have slots now.
    pub(crate) fn resize_deployment(&self, at: ApplyContext, deployment: &mut Deployment) {
        let takes_over = |job: &&Arc<Job>| job.multiregion.as_ref().is_some_and(|block| block.takeover.is_some());
        let Some(job) = self.get(&deployment.job_id).filter(takes_over) else { return };
        for group in &job.groups {
            let slots = self.slots(job, group);
            if let Some(state) = deployment.groups.get_mut(&group.name).filter(|state| state.desired_total != slots) {
                state.desired_total = slots;
                state.desired_canaries = state.desired_canaries.min(slots);
                state.require_progress_by = at.time.plus(state.progress_deadline);
            }
        }
    }

    /// Refuses to create a version of the job while its newest version still waits for other regions.
    pub(super) fn check_not_held(&self, id: &JobId) -> Result<(), Refusal> {
        if !self.by_id.get(id).is_some_and(|stored| stored.is_held()) {
            return Ok(());
        }
        let reason = "its newest version has not started in this region; wait for the other regions, start a pending \
                      deployment with `meshctl deployment resume`, or revert the job";
        Err(Refusal::JobInvalid { id: id.clone(), reason: reason.to_owned() })
    }
}

impl Catalog {
    /// Sets how many allocations this region runs on behalf of others. This changes the number of slots but not the
    /// job's version, so that running allocations stay as they are.
    pub(crate) fn set_takeover(
        &mut self,
        at: ApplyContext,
        id: &JobId,
        shares: &BTreeMap<String, u32>,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        check_eval(id, eval)?;
        let existing = self.jobs.existing(id)?;
        let mut stored = JobRecord::clone(existing);
        stored.regional.taken_over.clone_from(shares);
        self.put_job(at, stored);

        if let Some(mut deployment) = self.deployments.active(id).map(|active| Deployment::clone(active)) {
            self.jobs.resize_deployment(at, &mut deployment);
            self.put_deployment(at, deployment);
        }
        self.upsert_eval(at, eval);
        Ok(())
    }

    /// Updates the phase of the rollout that the deployment is part of.
    pub(crate) fn follow_deployment(&mut self, at: ApplyContext, deployment: &Deployment) {
        let is_current =
            |stored: &&Arc<JobRecord>| deployment.is_multiregion && stored.newest().version == deployment.job_version;
        let Some(existing) = self.jobs.record(&deployment.job_id).filter(is_current) else { return };
        let Some(rollout) = &existing.regional.rollout else { return };
        let phase = rollout.phase.after(deployment.status);
        if phase != rollout.phase {
            let mut stored = JobRecord::clone(existing);
            stored.regional.rollout = Some(RegionalRollout { phase, ..rollout.clone() });
            self.put_job(at, stored);
        }
    }
}

/// Starts a rollout of the newest version, and raises its number to the one that the regions have agreed on. The
/// rollout of a job without deployments is complete at once.
pub(super) fn begin_rollout(stored: &mut JobRecord, requested: &RegionalRollout) {
    let registered = stored.newest().version;
    let version = registered.max(requested.version);
    Arc::make_mut(&mut stored.versions[0]).version = version;
    if let Some(source) = stored.sources.remove(&registered) {
        stored.sources.insert(version, source);
    }

    let phase = if stored.newest().deploys() { RolloutPhase::Pending } else { RolloutPhase::Successful };
    stored.regional.rollout = Some(RegionalRollout { version, phase, ..requested.clone() });
}

/// Ends the rollout because the job was stopped or replaced in this region alone. Unless only unblocking was left,
/// the other regions see it as failed here.
pub(super) fn abandon_rollout(stored: &mut JobRecord) {
    if let Some(rollout) = &mut stored.regional.rollout {
        let is_complete = rollout.phase == RolloutPhase::Unblocking;
        let outcome = if is_complete { DeploymentStatus::Successful } else { DeploymentStatus::Failed };
        rollout.phase = rollout.phase.after(outcome);
    }
}

/// Limits the shares taken over from other regions to what the newest version allows. They may have been decided
/// for an older version.
pub(super) fn limit_takeover(stored: &mut JobRecord) {
    if stored.regional.taken_over.is_empty() {
        return;
    }
    let job = Arc::clone(stored.newest());
    let multiregion = job.multiregion.as_deref().filter(|block| block.takeover.is_some() && !job.stopped);
    for (name, share) in stored.regional.taken_over.iter_mut() {
        let region = multiregion.and_then(|block| block.region(name)).filter(|region| region.name != job.region);
        *share = region.map_or(0, |region| region.count.min(*share));
    }
    stored.regional.taken_over.retain(|_, share| *share > 0);
}
