//! Starts, updates, cancels and removes deployments, with the effects on their job and its allocations.

use super::deadlines::{
    extend_deadlines, reset_deadline_on_canary_loss, reset_deadlines, start_deadline_on_first_placement,
};
use super::membership::{counts_toward, deployment_membership, healthy_canaries, with_current_counts};
use crate::features;
use crate::jobs::versions::reregister;
use crate::secondary_index::remove_member;
use crate::{ApplyContext, Catalog};
use cluster_state::{Deployment, DeploymentUpdate, Evaluation, JobRecord, Refusal, Table};
use model::{AllocDeployment, AllocId, Allocation, DeploymentId, DeploymentStatus, DesiredStatus, Job, JobId};
use std::sync::Arc;

/// Deployments that are kept per job as its history.
const DEPLOYMENTS_PER_JOB_MAX: usize = 16;

impl Catalog {
    /// Starts a deployment for the newest version of the job. Active deployments of older versions
    /// were cancelled when it was registered.
    pub(crate) fn start_deployment(&mut self, at: ApplyContext, job_id: &JobId, requested: &Deployment) {
        let current = self.jobs.get(job_id).map(|job| job.version);
        let is_id_taken = self.deployments.by_id.contains_key(&requested.id);
        let is_deploying =
            self.deployments.of_job(job_id).any(|other| Some(other.job_version) == current && other.is_active());
        if is_id_taken || is_deploying || requested.job_id != *job_id || Some(requested.job_version) != current {
            return;
        }

        // The deployment's deadlines and slots follow the newest state, not the one that the plan was made from.
        let records = self.rules().records_job_indices;
        let job_indices = self.jobs.indices(job_id).filter(|_| records).unwrap_or_default();
        let mut started =
            Deployment { job_indices, created_at: at.time, created_at_index: at.index, ..requested.clone() };
        if self.rules().resets_progress_deadlines {
            reset_deadlines(&mut started, at);
        }
        self.jobs.resize_deployment(at, &mut started);

        if self.feature_level >= features::CLUSTER_SUCCESSION {
            self.enroll_running_allocs(at, &started);
        }
        self.put_deployment(at, started);
        self.prune_deployments(at, job_id);
    }

    /// Makes members of the allocations that have the deployment's version already, because an earlier deployment of it was
    /// lost with the servers. Otherwise it would wait for them until its deadline.
    fn enroll_running_allocs(&mut self, at: ApplyContext, started: &Deployment) {
        let is_unwatched = |alloc: &&Arc<Allocation>| {
            alloc.is_live() && alloc.desired == DesiredStatus::Run && alloc.deployment.is_none()
        };
        let unwatched: Vec<Arc<Allocation>> =
            self.allocs.of_job(&started.job_id).filter(is_unwatched).cloned().collect();
        for alloc in unwatched {
            if let Some(member) = deployment_membership(Some(started), at, &alloc.job, &alloc.group, false) {
                self.put_alloc(at, Allocation { deployment: Some(member), ..Allocation::clone(&alloc) });
            }
        }
    }

    pub(crate) fn update_deployment(
        &mut self,
        at: ApplyContext,
        update: &DeploymentUpdate,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        let existing = self.deployments.get(update.id).ok_or(Refusal::DeploymentUnknown { id: update.id })?.clone();
        if !existing.is_active() {
            return Err(Refusal::DeploymentEnded { id: existing.id, status: existing.status });
        }
        if eval.job_id != existing.job_id {
            return Err(Refusal::EvalMismatch { id: eval.id, job_id: eval.job_id.clone() });
        }

        // Health is recorded first, because promotion and the progress deadlines depend on the new counts.
        self.set_alloc_health(at, existing.id, &update.healthy, true);
        self.set_alloc_health(at, existing.id, &update.unhealthy, false);
        let mut next = with_current_counts(&self.allocs, &existing);
        extend_deadlines(&existing, &mut next, at);
        self.promote(at, &mut next, &update.promote)?;

        // The time for which a deployment was paused or pending does not count against its deadlines.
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
            allocs.iter().filter_map(|alloc| self.allocs.get(*alloc)).cloned().collect();
        for alloc in existing {
            let Some(membership) = alloc.deployment.clone() else { continue };
            if membership.id != id || membership.healthy == Some(healthy) {
                continue;
            }
            let membership = AllocDeployment { healthy: Some(healthy), changed_at: at.time, ..membership };
            self.put_alloc(at, Allocation { deployment: Some(membership), ..Allocation::clone(&alloc) });
        }
    }

    /// Promotes the canaries of all `groups`, or of none if one of them lacks healthy canaries.
    fn promote(&mut self, at: ApplyContext, deployment: &mut Deployment, groups: &[String]) -> Result<(), Refusal> {
        let job_id = deployment.job_id.clone();
        let id = deployment.id;
        for name in groups {
            let group = deployment.groups.get_mut(name).filter(|group| group.awaits_promotion());
            let Some(group) = group else {
                return Err(Refusal::NotPromotable {
                    reason: format!("Task group {name:?} has no canaries to promote"),
                });
            };
            let healthy = healthy_canaries(&self.allocs, &job_id, id, name);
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

    /// Turns canaries into ordinary allocations that hold their slots.
    pub(super) fn unmark_canaries(&mut self, at: ApplyContext, job_id: &JobId, id: DeploymentId, group: &str) {
        let canary = |alloc: &&Arc<Allocation>| alloc.group == group && counts_toward(alloc, id) && alloc.is_canary();
        let canaries: Vec<Arc<Allocation>> = self.allocs.of_job(job_id).filter(canary).cloned().collect();
        for alloc in canaries {
            let deployment = alloc.deployment.clone().map(|membership| AllocDeployment { canary: false, ..membership });
            self.put_alloc(at, Allocation { deployment, ..Allocation::clone(&alloc) });
        }
    }

    pub(super) fn mark_stable(&mut self, at: ApplyContext, deployment: &Deployment) {
        let Some(existing) = self.jobs.record(&deployment.job_id) else { return };
        let mut stored = JobRecord::clone(existing);
        for job in stored.versions.iter_mut().filter(|job| job.version == deployment.job_version && !job.stable) {
            *job = Arc::new(Job { stable: true, ..Job::clone(job) });
        }
        self.put_job(at, stored);
    }

    /// Registers the newest stable version again, unless its specification equals that of the failed one.
    fn revert(&mut self, at: ApplyContext, failed: &Deployment) {
        let Some(existing) = self.jobs.record(&failed.job_id) else { return };
        let newest = existing.newest();
        if newest.version != failed.job_version {
            return;
        }
        let stable = existing.versions.iter().find(|job| job.stable && job.version < failed.job_version);
        let Some(stable) = stable else { return };
        if stable.same_specification(newest) {
            return;
        }

        let requested = Job { submitted_at: at.time, ..Job::clone(stable) };
        let stored = reregister(existing, &requested, at.index, self.rules());
        self.put_job(at, stored);
    }

    /// Cancels the job's active deployments, except the one of version `kept`.
    pub(crate) fn cancel_deployments(&mut self, at: ApplyContext, job_id: &JobId, kept: Option<u64>, reason: &str) {
        let active = self.deployments.of_job(job_id).filter(|deployment| deployment.is_active());
        let others: Vec<Arc<Deployment>> =
            active.filter(|deployment| Some(deployment.job_version) != kept).cloned().collect();
        for deployment in others {
            let status = DeploymentStatus::Cancelled;
            let status_description = reason.to_owned();
            self.put_deployment(at, Deployment { status, status_description, ..Deployment::clone(&deployment) });
        }
    }

    /// Updates the counts of the job's active deployment after its allocations changed.
    pub(crate) fn update_deployment_counts(&mut self, at: ApplyContext, job_id: &JobId) {
        let Some(deployment) = self.deployments.active(job_id).cloned() else { return };
        let mut counted = with_current_counts(&self.allocs, &deployment);
        if self.rules().resets_progress_deadlines {
            start_deadline_on_first_placement(&deployment, &mut counted, at);
            reset_deadline_on_canary_loss(&deployment, &mut counted, at);
        }
        if counted != *deployment {
            self.put_deployment(at, counted);
        }
    }

    pub(crate) fn put_deployment(&mut self, at: ApplyContext, mut deployment: Deployment) {
        self.follow_deployment(at, &deployment);
        deployment.modified_at = at.time;
        deployment.modified_at_index = at.index;
        self.deployments.insert(Arc::new(deployment));
        self.indexes.touch(Table::Deployments, at);
    }

    fn prune_deployments(&mut self, at: ApplyContext, job_id: &JobId) {
        let mut ended: Vec<_> = self
            .deployments
            .of_job(job_id)
            .filter(|deployment| !deployment.is_active())
            .map(|deployment| (deployment.created_at_index, deployment.id))
            .collect();
        ended.sort();
        let surplus = ended.len().saturating_sub(DEPLOYMENTS_PER_JOB_MAX);
        for (_, id) in &ended[..surplus] {
            self.remove_deployment(at, *id);
        }
    }

    pub(crate) fn remove_deployments(&mut self, at: ApplyContext, job_id: &JobId) {
        let ids: Vec<DeploymentId> = self.deployments.of_job(job_id).map(|deployment| deployment.id).collect();
        for id in ids {
            self.remove_deployment(at, id);
        }
    }

    pub(crate) fn remove_deployment(&mut self, at: ApplyContext, id: DeploymentId) {
        let Some(deployment) = self.deployments.by_id.remove(&id) else { return };
        remove_member(&mut self.deployments.by_job, &deployment.job_id, id);
        self.removals.record_removal_from_job(at, &self.jobs, &deployment.job_id);
        self.indexes.touch(Table::Deployments, at);
    }
}
