//! Deployments: started by plans, updated by decisions on health, promotion and failure, and
//! counted from their allocations. The decisions are made elsewhere; this module applies them as
//! long as the deployment is active.

use crate::jobs::allocs::remove_member;
use crate::{ApplyContext, Catalog};
use model::{
    AllocDeployment, AllocId, Allocation, ClientStatus, Deployment, DeploymentGroup, DeploymentId, DeploymentStatus,
    DeploymentUpdate, DesiredStatus, Evaluation, Job, JobId, JobRecord, Refusal, Table,
};
use std::sync::Arc;

/// Deployments that are kept per job as its history.
const DEPLOYMENTS_PER_JOB_MAX: usize = 16;

impl Catalog {
    /// Starts a deployment for the newest version of the job. Active deployments of older versions
    /// were cancelled when it was registered.
    pub(crate) fn start_deployment(&mut self, at: ApplyContext, job_id: &JobId, requested: &Deployment) {
        let current = self.job(job_id).map(|job| job.version);
        let existing = self.deployments.contains_key(&requested.id);
        let exists =
            self.deployments_of_job(job_id).any(|other| Some(other.job_version) == current && other.is_active());
        if existing || exists || requested.job_id != *job_id || Some(requested.job_version) != current {
            return;
        }
        let records = self.rules().records_job_indices;
        let job_indices = self.job_indices(job_id).filter(|_| records).unwrap_or_default();
        let mut started =
            Deployment { job_indices, created_at: at.time, created_at_index: at.index, ..requested.clone() };
        if self.rules().resets_progress_deadlines {
            reset_deadlines(&mut started, at);
        }
        self.resize_deployment(at, &mut started);
        self.put_deployment(at, started);
        self.prune_deployments(at, job_id);
    }

    pub(crate) fn update_deployment(
        &mut self,
        at: ApplyContext,
        update: &DeploymentUpdate,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        let existing = self.deployments.get(&update.id).ok_or(Refusal::DeploymentUnknown { id: update.id })?.clone();
        if !existing.is_active() {
            return Err(Refusal::DeploymentEnded { id: existing.id, status: existing.status });
        }
        if eval.job_id != existing.job_id {
            return Err(Refusal::EvalMismatch { id: eval.id, job_id: eval.job_id.clone() });
        }
        self.set_alloc_health(at, existing.id, &update.healthy, true);
        self.set_alloc_health(at, existing.id, &update.unhealthy, false);
        let mut next = self.with_current_counts(&existing);
        extend_deadlines(&existing, &mut next, at);
        self.promote(at, &mut next, &update.promote)?;
        if let Some(status) = update.status {
            if self.rules().resets_progress_deadlines
                && matches!(existing.status, DeploymentStatus::Paused | DeploymentStatus::Pending)
                && status == DeploymentStatus::Running
            {
                reset_deadlines(&mut next, at);
            }
            next.status = status;
        }
        if !update.status_description.is_empty() {
            next.status_description = update.status_description.clone();
        }
        self.put_deployment(at, next.clone());
        match next.status {
            DeploymentStatus::Successful => self.mark_stable(at, &next),
            DeploymentStatus::Failed if update.revert => self.revert(at, &next),
            _ => {}
        }
        self.upsert_eval(at, eval);
        Ok(())
    }

    fn set_alloc_health(&mut self, at: ApplyContext, id: DeploymentId, allocs: &[AllocId], healthy: bool) {
        let existing: Vec<Arc<Allocation>> =
            allocs.iter().filter_map(|alloc| self.allocs.get(alloc)).cloned().collect();
        for alloc in existing {
            let Some(membership) = alloc
                .deployment
                .clone()
                .filter(|membership| membership.id == id && membership.healthy != Some(healthy))
            else {
                continue;
            };
            let membership = AllocDeployment { healthy: Some(healthy), changed_at: at.time, ..membership };
            self.put_alloc(at, Allocation { deployment: Some(membership), ..Allocation::clone(&alloc) });
        }
    }

    /// Promotes the canaries of all `groups`, or of none if one of them lacks healthy canaries.
    fn promote(&mut self, at: ApplyContext, deployment: &mut Deployment, groups: &[String]) -> Result<(), Refusal> {
        let (job_id, id) = (deployment.job_id.clone(), deployment.id);
        for name in groups {
            let group = deployment.groups.get_mut(name).filter(|group| group.awaits_promotion());
            let Some(group) = group else {
                return Err(Refusal::NotPromotable {
                    reason: format!("Task group {name:?} has no canaries to promote"),
                });
            };
            let healthy = self.healthy_canaries(&job_id, id, name);
            if healthy < group.desired_canaries {
                let reason =
                    format!("Task group {name:?} has {healthy}/{} healthy allocations", group.desired_canaries);
                return Err(Refusal::NotPromotable { reason });
            }
            group.promoted = true;
            group.require_progress_by = at.time.plus(group.progress_deadline);
            self.unmark_canaries(at, &job_id, id, name);
        }
        Ok(())
    }

    fn healthy_canaries(&self, job_id: &JobId, id: DeploymentId, group: &str) -> u32 {
        let healthy = |alloc: &&Arc<Allocation>| {
            alloc.group == group
                && counts_toward(alloc, id)
                && alloc.is_canary()
                && alloc.health_in(id) == Some(Some(true))
        };
        count(self.allocs_of_job(job_id).filter(healthy))
    }

    /// Turns canaries into ordinary allocations that hold their slots.
    fn unmark_canaries(&mut self, at: ApplyContext, job_id: &JobId, id: DeploymentId, group: &str) {
        let canary = |alloc: &&Arc<Allocation>| alloc.group == group && counts_toward(alloc, id) && alloc.is_canary();
        let canaries: Vec<Arc<Allocation>> = self.allocs_of_job(job_id).filter(canary).cloned().collect();
        for alloc in canaries {
            let deployment = alloc.deployment.clone().map(|membership| AllocDeployment { canary: false, ..membership });
            self.put_alloc(at, Allocation { deployment, ..Allocation::clone(&alloc) });
        }
    }

    fn mark_stable(&mut self, at: ApplyContext, deployment: &Deployment) {
        let Some(existing) = self.jobs.get(&deployment.job_id) else { return };
        let mut stored = JobRecord::clone(existing);
        for job in stored.versions.iter_mut().filter(|job| job.version == deployment.job_version && !job.stable) {
            *job = Arc::new(Job { stable: true, ..Job::clone(job) });
        }
        self.put_job(at, stored);
    }

    /// Registers the newest stable version again, unless its specification equals that of the failed one.
    fn revert(&mut self, at: ApplyContext, failed: &Deployment) {
        let Some(existing) = self.jobs.get(&failed.job_id) else { return };
        let newest = existing.newest();
        let stable = existing.versions.iter().find(|job| job.stable && job.version < failed.job_version);
        let Some(stable) = stable.filter(|job| newest.version == failed.job_version && !job.same_specification(newest))
        else {
            return;
        };
        let requested = Job { submitted_at: at.time, ..Job::clone(stable) };
        let stored = crate::jobs::reregister(existing, &requested, at.index, self.rules());
        self.put_job(at, stored);
    }

    /// Cancels the job's active deployments, except the one of version `kept`.
    pub(crate) fn cancel_deployments(&mut self, at: ApplyContext, job_id: &JobId, kept: Option<u64>, reason: &str) {
        let active = self.deployments_of_job(job_id).filter(|deployment| deployment.is_active());
        let others: Vec<Arc<Deployment>> =
            active.filter(|deployment| Some(deployment.job_version) != kept).cloned().collect();
        for deployment in others {
            let (status, status_description) = (DeploymentStatus::Cancelled, reason.to_owned());
            self.put_deployment(at, Deployment { status, status_description, ..Deployment::clone(&deployment) });
        }
    }

    /// Updates the counts of the job's active deployment after its allocations changed.
    pub(crate) fn update_deployment_counts(&mut self, at: ApplyContext, job_id: &JobId) {
        let Some(deployment) = self.active_deployment(job_id).cloned() else { return };
        let mut counted = self.with_current_counts(&deployment);
        if self.rules().resets_progress_deadlines {
            start_deadline_on_first_placement(&deployment, &mut counted, at);

            reset_deadline_on_canary_loss(&deployment, &mut counted, at);
        }
        if counted != *deployment {
            self.put_deployment(at, counted);
        }
    }

    fn with_current_counts(&self, deployment: &Deployment) -> Deployment {
        let mut counted = deployment.clone();
        let allocs: Vec<&Arc<Allocation>> =
            self.allocs_of_job(&deployment.job_id).filter(|alloc| counts_toward(alloc, deployment.id)).collect();
        for (name, group) in &mut counted.groups {
            let of_group = || allocs.iter().filter(|alloc| alloc.group == *name);
            let with = |health| count(of_group().filter(|alloc| alloc.health_in(deployment.id) == Some(health)));
            group.placed = count(of_group());
            group.healthy = with(Some(true));
            group.unhealthy = with(Some(false));
            record_canaries(group, of_group().filter(|alloc| alloc.is_canary()).map(|alloc| alloc.id));
        }
        counted
    }

    pub(crate) fn active_deployment(&self, job_id: &JobId) -> Option<&Arc<Deployment>> {
        self.deployments_of_job(job_id).find(|deployment| deployment.is_active())
    }

    pub(crate) fn put_deployment(&mut self, at: ApplyContext, mut deployment: Deployment) {
        self.follow_deployment(at, &deployment);
        deployment.modified_at = at.time;
        deployment.modified_at_index = at.index;
        self.insert_deployment(Arc::new(deployment));
        self.touch(Table::Deployments, at);
    }

    pub(crate) fn insert_deployment(&mut self, deployment: Arc<Deployment>) {
        self.deployments_by_job.entry(deployment.job_id.clone()).or_default().insert(deployment.id);
        self.deployments.insert(deployment.id, deployment);
    }

    fn prune_deployments(&mut self, at: ApplyContext, job_id: &JobId) {
        let mut ended: Vec<_> = self
            .deployments_of_job(job_id)
            .filter(|deployment| !deployment.is_active())
            .map(|deployment| (deployment.created_at_index, deployment.id))
            .collect();
        ended.sort();
        let surplus = ended.len().saturating_sub(DEPLOYMENTS_PER_JOB_MAX);
        ended[..surplus].iter().for_each(|(_, id)| self.remove_deployment(at, *id));
    }

    pub(crate) fn remove_deployments(&mut self, at: ApplyContext, job_id: &JobId) {
        let ids: Vec<DeploymentId> = self.deployments_of_job(job_id).map(|deployment| deployment.id).collect();
        ids.into_iter().for_each(|id| self.remove_deployment(at, id));
    }

    pub(crate) fn remove_deployment(&mut self, at: ApplyContext, id: DeploymentId) {
        let Some(deployment) = self.deployments.remove(&id) else { return };
        remove_member(&mut self.deployments_by_job, &deployment.job_id, id);
        self.record_removal_from_job(at, &deployment.job_id);
        self.touch(Table::Deployments, at);
    }
}

/// The role that an allocation of `group` placed or updated now has in the job's active deployment.
pub(crate) fn deployment_membership(
    deployment: Option<&Deployment>,
    at: ApplyContext,
    job: &Job,
    group: &str,
    canary: bool,
) -> Option<AllocDeployment> {
    let includes_group =
        |deployment: &&Deployment| deployment.job_version == job.version && deployment.groups.contains_key(group);
    let deployment = deployment.filter(includes_group)?;
    Some(AllocDeployment { id: deployment.id, healthy: None, changed_at: at.time, canary })
}

fn counts_toward(alloc: &Allocation, id: DeploymentId) -> bool {
    let failed = alloc.client == ClientStatus::Failed && alloc.health_in(id) == Some(Some(false));
    alloc.health_in(id).is_some() && alloc.desired == DesiredStatus::Run && (alloc.is_live() || failed)
}

fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

/// Records the canaries' ids. Former canaries stay listed.
fn record_canaries(group: &mut DeploymentGroup, ids: impl Iterator<Item = AllocId>) {
    for id in ids {
        if !group.placed_canaries.contains(&id) {
            group.placed_canaries.push(id);
        }
    }
}

fn reset_deadlines(deployment: &mut Deployment, at: ApplyContext) {
    deployment.groups.values_mut().for_each(|group| group.require_progress_by = at.time.plus(group.progress_deadline));
}

/// Starts the progress deadline when a group's first allocation is placed, because before that it
/// only waited for capacity.
fn start_deadline_on_first_placement(before: &Deployment, next: &mut Deployment, at: ApplyContext) {
    for (name, group) in &mut next.groups {
        let is_first = before.groups.get(name).is_some_and(|before| before.placed == 0) && group.placed > 0;
        if is_first && group.require_progress_by == before.created_at.plus(group.progress_deadline) {
            group.require_progress_by = at.time.plus(group.progress_deadline);
        }
    }
}

/// Starts the progress deadline again when a group loses canaries that only waited for promotion. The deadline may have
/// passed long ago, and their replacements need time to become healthy.
fn reset_deadline_on_canary_loss(before: &Deployment, next: &mut Deployment, at: ApplyContext) {
    let waits = |group: &DeploymentGroup| group.awaits_promotion() && group.healthy >= group.desired_canaries;
    for (name, group) in &mut next.groups {
        if before.groups.get(name).is_some_and(waits) && !waits(group) {
            group.require_progress_by = at.time.plus(group.progress_deadline);
        }
    }
}

/// Extends the progress deadline of groups that have gained healthy allocations.
fn extend_deadlines(before: &Deployment, next: &mut Deployment, at: ApplyContext) {
    for (name, group) in &mut next.groups {
        if before.groups.get(name).is_some_and(|before| before.healthy < group.healthy) {
            group.require_progress_by = at.time.plus(group.progress_deadline);
        }
    }
}
