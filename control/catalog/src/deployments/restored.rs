//! Deployments that were running when a snapshot was taken. Their deadlines have usually passed by the time of the restore,
//! and their failure would revert a version that has long been serving.

use super::deadlines::reset_deadlines;
use crate::{ApplyContext, Catalog};
use cluster_state::Deployment;
use model::{Allocation, DeploymentStatus};
use std::sync::Arc;

impl Catalog {
    /// `later` is the state that the snapshot's cluster has reached, if that is known.
    pub(crate) fn resume_restored_deployments(&mut self, at: ApplyContext, later: Option<&Catalog>) {
        let active: Vec<Arc<Deployment>> = self.deployments.iter().filter(|found| found.is_active()).cloned().collect();
        for restored in active {
            let current = later.and_then(|later| Some((later, later.deployments.get(restored.id)?)));
            match current {
                Some((later, current)) if current.is_active() || current.status == DeploymentStatus::Successful => {
                    self.keep_progress(at, current, later);
                }
                _ => {
                    let mut resumed = Deployment::clone(&restored);
                    reset_deadlines(&mut resumed, at);
                    // If its outcome is unknown, it may have succeeded.
                    resumed.groups.values_mut().for_each(|group| group.auto_revert &= current.is_some());
                    self.put_deployment(at, resumed);
                }
            }
        }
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
