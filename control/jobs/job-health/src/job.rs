//! The state of a job.

use crate::cause::{Cause, CauseKind, Causes, Severity};
use crate::deployment;
use crate::gate::{gate_causes, outdated_cause};
use crate::placement::{blocked_eval, placement_causes};
use crate::preparation::preparation_causes;
use crate::requests::{RecentRequests, request_causes};
use crate::slots::{Survey, survey};
use catalog::Catalog;
use cluster_state::{Deployment, EvalStatus, RecoveryHold};
use model::{DeploymentStatus, Job, Timestamp};
use ordered::SharedSort;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// How many of a periodic or parameterized job's newest children are searched for one that has an outcome.
const CHILDREN_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobState {
    /// Everything that should run does.
    Healthy,
    /// Allocations are being placed, started or replaced, and nothing has failed.
    Deploying,
    AwaitingPromotion,
    /// Something is broken, but part of the job works or is being tried again.
    Degraded,
    /// Nothing works; or a batch job has ended with failures.
    Failed,
    Complete,
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobHealth {
    pub state: JobState,
    /// The number of allocations that the job should have, without canaries.
    pub desired: u32,
    /// How many of them work or have completed.
    pub healthy: u32,
    pub causes: Causes,
}

pub fn job_health(catalog: &Catalog, job: &Job, recent: &RecentRequests, now: Timestamp) -> JobHealth {
    if job.stopped {
        return JobHealth { state: JobState::Stopped, desired: 0, healthy: 0, causes: Causes::default() };
    }
    if job.is_template() {
        return template_health(catalog, job, now);
    }
    let mut survey = survey(catalog, job, catalog.allocs().of_job(&job.id).map(AsRef::as_ref), now);
    let desired = desired(catalog, job, &survey);
    let lost_volumes = crate::volumes::lost_volumes(catalog, job);
    survey.causes.extend(if lost_volumes.is_empty() { placement_causes(catalog, job) } else { lost_volumes });
    survey.causes.extend(preparation_causes(catalog, job));
    survey.causes.extend(gate_causes(catalog, job, now));
    survey.causes.extend(request_causes(catalog, job, recent));
    survey.causes.extend(recovery_cause(catalog, job, &survey, desired));
    for refusal in catalog.route_refusals(job) {
        let cause = Cause::new(CauseKind::Route, Severity::Error, format!("a route tag has no effect: {refusal}"));
        survey
            .causes
            .push(cause.with_hint("choose another host or port; an operator can give a namespace its `hosts`"));
    }
    if job.kind.is_system() && desired == 0 && survey.causes.is_empty() && !is_being_scheduled(catalog, job, now) {
        let cause = Cause::new(CauseKind::Constraint, Severity::Error, "no node is eligible for the job");
        survey.causes.push(cause.with_hint("check its datacenters, node pool and constraints"));
    }
    let state = if job.kind.is_batch() {
        batch_state(catalog, job, &survey)
    } else {
        let latest = catalog.deployments().latest(&job.id).filter(|latest| latest.job_version == job.version);
        let causes = rollout_causes(catalog, job, latest.map(AsRef::as_ref), &survey, desired, now);
        survey.causes.extend(causes);
        let is_explained = |cause: &Cause| matches!(cause.kind, CauseKind::Gate | CauseKind::Preparation);
        if job.kind.is_system() && latest.is_none() && !survey.causes.iter().any(is_explained) {
            survey.causes.extend(outdated_cause(catalog, job));
        }
        service_state(latest.map(AsRef::as_ref), &survey, desired)
    };
    let healthy = if state == JobState::Complete { desired } else { survey.healthy };
    JobHealth { state, desired, healthy, causes: survey.causes.into_iter().collect() }
}

/// Why nothing is placed for the job after the loss of all servers.
fn recovery_cause(catalog: &Catalog, job: &Job, survey: &Survey, desired: u32) -> Option<Cause> {
    let cause = |severity, message| Cause { is_root: true, ..Cause::new(CauseKind::Evaluation, severity, message) };
    Some(match catalog.recovery_hold(&job.id)? {
        RecoveryHold::AwaitsNodes => {
            cause(Severity::Waiting, "nothing is placed or replaced until the nodes of the lost cluster have joined")
                .with_hint("see `meshctl operator nodes`")
        }
        RecoveryHold::AwaitsUser if !job.kind.is_batch() => {
            cause(Severity::Error, "nothing is placed or replaced, because this version is known only from its nodes")
                .with_hint("submit the job, or run `meshctl operator recovered-jobs -accept`")
        }
        RecoveryHold::AwaitsUser if survey.healthy < desired.max(1) => {
            cause(Severity::Error, "results of this job were lost with the servers, so nothing is run again")
                .with_hint("submit the job again to run the allocations that have no result")
        }
        RecoveryHold::AwaitsUser => return None,
    })
}

fn desired(catalog: &Catalog, job: &Job, survey: &Survey) -> u32 {
    if !job.kind.is_system() {
        return job.groups.iter().map(|group| catalog.jobs().slots(job, group)).fold(0, u32::saturating_add);
    }
    let queued = blocked_eval(catalog, job).into_iter().flat_map(|eval| eval.queued.values().copied());
    queued.fold(survey.slots, u32::saturating_add)
}

fn is_being_scheduled(catalog: &Catalog, job: &Job, now: Timestamp) -> bool {
    catalog.evals().of_job(&job.id).any(|eval| eval.status == EvalStatus::Pending && eval.wait_until <= now)
}

fn batch_state(catalog: &Catalog, job: &Job, survey: &Survey) -> JobState {
    match (catalog.is_job_finished(job), survey.causes.iter().any(Cause::is_error)) {
        (true, true) => JobState::Failed,
        (true, false) => JobState::Complete,
        (false, true) => JobState::Degraded,
        (false, false) if survey.healthy > 0 => JobState::Healthy,
        (false, false) => JobState::Deploying,
    }
}

fn service_state(latest: Option<&Deployment>, survey: &Survey, desired: u32) -> JobState {
    if survey.causes.iter().any(Cause::is_error) {
        return if survey.healthy == 0 && survey.starting == 0 { JobState::Failed } else { JobState::Degraded };
    }
    match latest.filter(|latest| latest.is_active()) {
        Some(active) if deployment::is_promotable(active) => JobState::AwaitingPromotion,
        Some(_) => JobState::Deploying,
        None if survey.healthy < desired => JobState::Deploying,
        None => JobState::Healthy,
    }
}

/// What the job's deployments add to the causes of its current allocations. `latest` is that of its newest version.
fn rollout_causes(
    catalog: &Catalog,
    job: &Job,
    latest: Option<&Deployment>,
    survey: &Survey,
    desired: u32,
    now: Timestamp,
) -> Vec<Cause> {
    let mut causes = match latest {
        Some(active) if active.is_active() => deployment::pause(job, active).into_iter().collect(),
        // Allocations may recover after their deployment has given up on them.
        Some(failed) if failed.status == DeploymentStatus::Failed && survey.up_to_date < desired => {
            deployment::failure(catalog, failed, now)
        }
        _ => Vec::new(),
    };
    let is_reverted =
        |earlier: &&Deployment| earlier.job_version + 1 == job.version && scheduler::was_rolled_back(earlier);
    if let Some(reverted) = catalog.deployments().of_job(&job.id).map(AsRef::as_ref).find(is_reverted) {
        let past = deployment::failure(catalog, reverted, now).into_iter();
        causes.extend(past.map(|cause| Cause { severity: Severity::Past, ..cause }));
    }
    let known: BTreeSet<_> = survey.causes.iter().map(|cause| (&cause.group, &cause.message)).collect();
    causes.retain(|cause| !known.contains(&(&cause.group, &cause.message)));
    causes
}

/// A periodic or parameterized job is as good as the newest of its children that has an outcome.
fn template_health(catalog: &Catalog, job: &Job, now: Timestamp) -> JobHealth {
    let mut children: Vec<&Job> = catalog.jobs().children(&job.id).map(AsRef::as_ref).collect();
    children.shared_sort_by_key(|child| Reverse(child.submitted_at));
    for child in children.into_iter().take(CHILDREN_MAX) {
        let JobHealth { state, mut causes, .. } = job_health(catalog, child, &RecentRequests::new(), now);
        match state {
            JobState::Complete => break,
            JobState::Degraded | JobState::Failed => {
                for cause in &mut causes.listed {
                    let separator = if cause.hint.is_empty() { "" } else { "; " };
                    cause.hint = format!("in job `{}`{separator}{}", child.id.name(), cause.hint);
                }
                return JobHealth { state: JobState::Degraded, desired: 0, healthy: 0, causes };
            }
            _ => {}
        }
    }
    JobHealth { state: JobState::Healthy, desired: 0, healthy: 0, causes: Causes::default() }
}

impl JobState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "Healthy",
            Self::Deploying => "Deploying",
            Self::AwaitingPromotion => "Awaiting promotion",
            Self::Degraded => "Degraded",
            Self::Failed => "Failed",
            Self::Complete => "Complete",
            Self::Stopped => "Stopped",
        }
    }
}
