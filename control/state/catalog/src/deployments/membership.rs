//! Decides which allocations belong to a deployment, and counts them.

use crate::{Allocs, ApplyContext};
use cluster_state::{Deployment, DeploymentGroup};
use model::{AllocDeployment, AllocId, Allocation, ClientStatus, DeploymentId, DesiredStatus, Job, JobId};
use std::sync::Arc;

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

/// Whether the allocation is a member that should run. One that has failed keeps counting if it was found unhealthy.
pub(super) fn counts_toward(alloc: &Allocation, id: DeploymentId) -> bool {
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

/// The deployment with its groups' counts of placed, healthy and unhealthy allocations brought up to date.
pub(super) fn with_current_counts(allocs: &Allocs, deployment: &Deployment) -> Deployment {
    let mut counted = deployment.clone();
    let members: Vec<&Arc<Allocation>> =
        allocs.of_job(&deployment.job_id).filter(|alloc| counts_toward(alloc, deployment.id)).collect();
    for (name, group) in &mut counted.groups {
        let of_group = || members.iter().filter(|alloc| alloc.group == *name);
        let with = |health| count(of_group().filter(|alloc| alloc.health_in(deployment.id) == Some(health)));
        group.placed = count(of_group());
        group.healthy = with(Some(true));
        group.unhealthy = with(Some(false));
        record_canaries(group, of_group().filter(|alloc| alloc.is_canary()).map(|alloc| alloc.id));
    }
    counted
}

pub(super) fn healthy_canaries(allocs: &Allocs, job_id: &JobId, id: DeploymentId, group: &str) -> u32 {
    let healthy = |alloc: &&Arc<Allocation>| {
        alloc.group == group && counts_toward(alloc, id) && alloc.is_canary() && alloc.health_in(id) == Some(Some(true))
    };
    count(allocs.of_job(job_id).filter(healthy))
}
