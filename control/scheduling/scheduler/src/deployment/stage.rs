//! The stage of a group's deployment: whether a deployment watches it, and which changes are allowed now.

use cluster_state::{Deployment, DeploymentGroup};
use model::{DeploymentId, DeploymentStatus, Job, TaskGroup, Timestamp, UpdateOrder};
use std::sync::Arc;

/// Which changes are allowed in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Fill empty slots and replace outdated allocations.
    Rolling,
    /// Fill empty slots, and place up to this many canaries, until they are promoted.
    Canaries(u32),
    /// Restore lost or failed allocations in their previous version. Do not replace anything or
    /// fill slots that were never used.
    Paused,
    /// Fill empty slots and stop what was being tested. Do not replace anything.
    Failed,
}

/// The rollout of one group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupUpdate {
    pub(crate) deployment: Option<DeploymentId>,
    pub(crate) stage: Stage,
    pub(crate) max_parallel: usize,
    pub(crate) order: UpdateOrder,
}

impl GroupUpdate {
    /// Determines the deployment. `deployment` is that of the job's newest version.
    pub(crate) fn of(group: &TaskGroup, deployment: Option<&Deployment>) -> Self {
        let deployed = deployment.and_then(|deployment| Some((deployment, deployment.groups.get(&group.name)?)));
        // Without an `update` block, allocations are replaced one at a time. A `max_parallel` of zero sets no limit.
        let max_parallel = match group.update.map(|policy| policy.max_parallel) {
            None => 1,
            Some(0) => usize::MAX,
            Some(limit) => limit as usize,
        };
        Self {
            deployment: deployed.filter(|(deployment, _)| deployment.is_active()).map(|(deployment, _)| deployment.id),
            stage: deployed.map_or(Stage::Rolling, |(deployment, state)| stage(deployment.status, state)),
            max_parallel,
            order: group.update.map_or(UpdateOrder::StopFirst, |policy| policy.order),
        }
    }
}

fn stage(status: DeploymentStatus, group: &DeploymentGroup) -> Stage {
    match status {
        DeploymentStatus::Paused => Stage::Paused,
        DeploymentStatus::Failed => Stage::Failed,
        _ if group.awaits_promotion() => Stage::Canaries(group.desired_canaries),
        _ => Stage::Rolling,
    }
}

/// The extent of a deployment in one group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Scope {
    /// Number of allocations that the group should have.
    pub(crate) total: usize,
    /// Number of allocations that have to be replaced.
    pub(crate) outdated: usize,
    /// Nothing may run beside the allocation that it is to replace.
    pub(crate) has_one_writer: bool,
}

/// The deployment of the job's newest version, or a new one if the job uses deployments.
pub(crate) fn deployment_of(
    job: &Job,
    versions: &[Arc<Job>],
    latest: Option<&Deployment>,
    id: DeploymentId,
    scope: impl Fn(&str) -> Scope,
    now: Timestamp,
) -> Option<Deployment> {
    let of_version =
        latest.filter(|latest| latest.job_version == job.version && latest.status != DeploymentStatus::Cancelled);
    let has_outdated = || job.groups.iter().any(|group| scope(&group.name).outdated > 0);
    match of_version {
        Some(known) => Some(known.clone()),
        // Its deployment has succeeded, and was lost with the servers.
        None if job.stable && latest.is_none_or(|latest| latest.job_version != job.version) && !has_outdated() => None,
        None if job.deploys() => Some(new_deployment(job, is_revert(job, versions), id, scope, now)),
        None => None,
    }
}

/// Whether the job goes back to a version that has served. A restart repeats the version before it, and is no revert.
fn is_revert(job: &Job, versions: &[Arc<Job>]) -> bool {
    let repeats = |other: &Arc<Job>| Job { restarts: job.restarts, ..Job::clone(other) }.same_specification(job);
    let mut earlier = versions.iter().filter(|other| other.version < job.version);
    earlier.next().is_some_and(|previous| !repeats(previous)) && earlier.any(|other| other.stable && repeats(other))
}

fn new_deployment(
    job: &Job,
    is_revert: bool,
    id: DeploymentId,
    scope: impl Fn(&str) -> Scope,
    now: Timestamp,
) -> Deployment {
    let watched = job.groups.iter().filter_map(|group| {
        let policy = group.update.filter(|policy| policy.deploys())?;
        let Scope { total, outdated, has_one_writer } = scope(&group.name);
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        // For system jobs, `canary` is a percentage of the nodes.
        let canaries = if is_revert || has_one_writer {
            // The stable version needs no trial, and waiting for a promotion would keep the bad one running.
            0
        } else if job.kind.is_system() {
            (outdated * policy.canary as usize).div_ceil(100)
        } else {
            outdated.min(policy.canary as usize)
        };
        Some((group.name.clone(), DeploymentGroup::new(&policy, count(total), count(canaries), now)))
    });
    Deployment::begin(id, job, watched.collect(), now)
}
