//! Deployments that were running when a snapshot was taken. Their deadlines have usually passed by the time of the restore,
//! and their failure would revert a version that has long been serving.

use super::deadlines::reset_deadlines;
use crate::snapshot::restored_allocs::is_same_version;
use crate::{ApplyContext, Catalog};
use cluster_state::Deployment;
use model::{Allocation, DeploymentStatus};
use std::sync::Arc;

impl Catalog {
    /// `later` is the state that the snapshot's cluster has reached, if that is known.
    pub(crate) fn resume_restored_deployments(&mut self, at: ApplyContext, later: Option<&Catalog>) {
        let active: Vec<Arc<Deployment>> = self.deployments.iter().filter(|found| found.is_active()).cloned().collect();
        for restored in active {
            if let Some(later) = later
                && let Some(current) = later.deployments.get(restored.id)
                && later.still_stands(current)
            {
                self.keep_progress(at, current, later);
            } else {
                self.resume(at, &restored, later);
            }
        }
    }

    /// Whether the deployment's status is still the truth about its version. A failure that a revert or an update has
    /// followed is not: the restore undoes those, and the deployment has to come to its verdict again.
    fn still_stands(&self, deployment: &Deployment) -> bool {
        let is_newest = self.jobs.get(&deployment.job_id).is_some_and(|job| job.version == deployment.job_version);
        match deployment.status {
            DeploymentStatus::Successful => true,
            DeploymentStatus::Failed => is_newest,
            _ => deployment.is_active(),
        }
    }

    /// Continues a deployment from the snapshot's state, but with the promotions that `later` shows.
    fn resume(&mut self, at: ApplyContext, restored: &Deployment, later: Option<&Catalog>) {
        let current = later.and_then(|later| later.deployments.get(restored.id));
        // A collected deployment has left only this trace of its success.
        let has_succeeded = later.is_some_and(|later| later.is_stable_version_of(restored, self));

        let mut resumed = restored.clone();
        reset_deadlines(&mut resumed, at);
        for (name, group) in &mut resumed.groups {
            // If its outcome is unknown, it may have succeeded.
            group.auto_revert &= current.is_some();
            let was_promoted = current.and_then(|current| current.groups.get(name)).is_some_and(|group| group.promoted);
            if group.awaits_promotion() && (was_promoted || has_succeeded) {
                group.promoted = true;
                self.unmark_canaries(at, &restored.job_id, restored.id, name);
            }
        }
        self.put_deployment(at, resumed);
    }

    /// Whether the version that `deployment` rolls out in `snapshot` is stable here.
    fn is_stable_version_of(&self, deployment: &Deployment, snapshot: &Catalog) -> bool {
        let versions = snapshot.jobs.versions(&deployment.job_id);
        let Some(deployed) = versions.iter().find(|job| job.version == deployment.job_version) else { return false };
        self.jobs.versions(&deployment.job_id).iter().any(|job| job.stable && is_same_version(job, deployed))
    }

    /// Takes over the deployment's status, promotions and its members' health from `later`.
    fn keep_progress(&mut self, at: ApplyContext, current: &Deployment, later: &Catalog) {
        let is_of_version = |alloc: &&Arc<Allocation>| alloc.job.version == current.job_version;
        let allocs: Vec<Arc<Allocation>> = self.allocs.of_job(&current.job_id).filter(is_of_version).cloned().collect();
        for alloc in allocs {
            if let Some(member) = later.allocs.get(alloc.id).filter(|member| member.health_in(current.id).is_some()) {
                self.put_alloc(at, Allocation { deployment: member.deployment.clone(), ..Allocation::clone(&alloc) });
            }
        }

        self.put_deployment(at, current.clone());
        if current.status == DeploymentStatus::Successful {
            self.mark_stable(at, current);
        }
    }
}
