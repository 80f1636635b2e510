//! What holds a deployment up, or why it failed.

use crate::alloc::diagnose;
use crate::cause::{Cause, CauseKind, Causes, Severity};
use crate::placement::placement_causes;
use crate::preparation;
use crate::slots::survey;
use catalog::Catalog;
use cluster_state::{Deployment, DeploymentGroup};
use model::{Allocation, DeploymentStatus, Job, Timestamp};

/// Only the deployment's own allocations count. A successful or cancelled deployment has no causes.
pub fn deployment_causes(catalog: &Catalog, deployment: &Deployment, now: Timestamp) -> Causes {
    match catalog.jobs().get(&deployment.job_id) {
        Some(job) if deployment.is_active() => {
            let mut of_allocs = survey(catalog, job, members(catalog, deployment), now).causes;
            of_allocs.extend(preparation::of_version(catalog, &job.id, deployment.job_version));
            of_allocs.into_iter().chain(placement_causes(catalog, job)).chain(pause(job, deployment)).collect()
        }
        _ if deployment.status == DeploymentStatus::Failed => failure(catalog, deployment, now).into_iter().collect(),
        _ => Causes::default(),
    }
}

/// Whether all canaries are healthy, so that only their promotion is missing.
pub(crate) fn is_promotable(deployment: &Deployment) -> bool {
    let is_ready = |group: &DeploymentGroup| !group.awaits_promotion() || group.healthy >= group.desired_canaries;
    deployment.status == DeploymentStatus::Running
        && deployment.awaits_promotion()
        && deployment.groups.values().all(is_ready)
}

/// Why an active deployment does not go on although nothing is wrong.
pub(crate) fn pause(job: &Job, deployment: &Deployment) -> Option<Cause> {
    let others = format!("`meshctl job status {}` shows them", job.id.name());
    let (message, hint) = match deployment.status {
        DeploymentStatus::Paused => {
            ("the deployment is paused", format!("continue it with {}", command("resume", deployment)))
        }
        DeploymentStatus::Pending => {
            let hint = format!("{others}; {} starts it without them", command("resume", deployment));
            ("the deployment waits for other regions", hint)
        }
        DeploymentStatus::Blocked => {
            let hint = format!("{others}; {} ends it without them", command("unblock", deployment));
            ("the deployment is complete here and waits for other regions", hint)
        }
        _ => return awaited_promotion(job, deployment),
    };
    let cause = Cause::new(CauseKind::Deployment, Severity::Waiting, message).with_hint(hint);
    Some(Cause { at: deployment.modified_at, ..cause })
}

fn awaited_promotion(job: &Job, deployment: &Deployment) -> Option<Cause> {
    if !is_promotable(deployment) {
        return None;
    }
    let mut groups = deployment.groups.iter().filter(|(_, group)| group.awaits_promotion());
    let (message, hint) = if !groups.clone().all(|(_, group)| group.auto_promote) {
        let hint = format!("promote them with {}", command("promote", deployment));
        ("the canaries are healthy and wait for promotion", hint)
    } else if groups.any(|(name, _)| job.group(name).is_some_and(|group| group.analysis().is_some())) {
        let hint = format!("{} skips it", command("promote", deployment));
        ("the canaries wait for the analysis of their traffic", hint)
    } else {
        return None;
    };
    let cause = Cause::new(CauseKind::Promotion, Severity::Waiting, message).with_hint(hint);
    Some(Cause { at: deployment.modified_at, ..cause })
}

fn command(verb: &str, deployment: &Deployment) -> String {
    format!("`meshctl deployment {verb} {:.8}`", deployment.id.to_string())
}

/// The outcome of a failed deployment, and what was wrong with its allocations, also those that it has stopped since.
pub(crate) fn failure(catalog: &Catalog, deployment: &Deployment, now: Timestamp) -> Vec<Cause> {
    let mut causes = vec![outcome(deployment)];
    causes.extend(preparation::of_version(catalog, &deployment.job_id, deployment.job_version));
    for alloc in members(catalog, deployment) {
        let diagnosis = diagnose(catalog, alloc, now);
        if !diagnosis.works {
            causes.extend(diagnosis.causes.into_iter().map(|cause| Cause { severity: Severity::Error, ..cause }));
        }
    }
    causes
}

fn outcome(deployment: &Deployment) -> Cause {
    let version = deployment.job_version;
    let description = &deployment.status_description;
    let kind = if scheduler::failed_analysis(deployment) { CauseKind::Traffic } else { CauseKind::Deployment };
    let message = match description.strip_prefix("Failed ").or(description.strip_prefix("Deployment marked as failed"))
    {
        Some(reason) if reason.starts_with("due to ") => format!("version {version} failed {reason}"),
        Some(rest) => format!("version {version} was marked as failed {rest}"),
        None => format!("version {version} failed: {description}"),
    };
    Cause { at: deployment.modified_at, ..Cause::new(kind, Severity::Error, message) }
}

fn members<'a>(catalog: &'a Catalog, deployment: &'a Deployment) -> impl Iterator<Item = &'a Allocation> {
    let allocs = catalog.allocs().of_job(&deployment.job_id).map(AsRef::as_ref);
    allocs.filter(|alloc| alloc.health_in(deployment.id).is_some())
}
