//! Canary analysis: compares what a group's canaries have served with what its stable allocations have, and promotes or
//! reverts the deployment accordingly.
//!
//! It keeps no state. The observation begins when the last canary became healthy, which the catalog records, and only
//! time for which there are metrics counts. So a new leader continues where the old one was, and missing metrics delay a
//! verdict but never cause one.

mod compare;
#[cfg(test)]
mod tests;

pub use compare::{Comparison, Sample, Unit};

use crate::deployment::watcher::revert_to_stable;
use cluster_state::{Deployment, DeploymentGroup, DeploymentUpdate};
use compare::Finding;
use model::{AllocId, Allocation, AnalysisPolicy, DeploymentStatus, DesiredStatus, Job, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use traffic::{STEP, Stats};

/// How the description of a deployment begins that the analysis has failed. It is stored, so it must not change.
const FAILED: &str = "Failed due to canary analysis";

/// What some allocations have served since some time.
#[derive(Clone, Debug, Default)]
pub struct Served {
    pub stats: Stats,
    /// For how much of that time there are metrics.
    pub measured: Duration,
}

/// The analysis of one group.
#[derive(Clone, Debug, PartialEq)]
pub struct Analysis {
    pub group: String,
    pub policy: AnalysisPolicy,
    pub verdict: AnalysisVerdict,
    /// The reason for the verdict, with its numbers.
    pub message: String,
    pub observed: Duration,
    pub comparison: Comparison,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnalysisVerdict {
    /// The canaries are not healthy yet, or the window has not passed.
    Observing,
    TooLittleTraffic,
    /// The canaries exceed a limit, but by no more than chance explains.
    Inconclusive,
    Passed,
    Failed,
}

/// Analyzes the groups that have an `analysis` and await promotion. `job` is the deployment's version, `allocs` are all
/// of the job's, and `served` sums their traffic from the start of the step that contains the given time.
pub fn analyze_canaries(
    deployment: &Deployment,
    job: &Job,
    allocs: &[&Allocation],
    served: impl Fn(&BTreeSet<AllocId>, Timestamp) -> Served,
    now: Timestamp,
) -> Vec<Analysis> {
    let mut analyses = Vec::new();
    for (name, policy, group) in analyzed_groups(deployment, job) {
        let sides = Sides::of(deployment, name, allocs);
        let observe = |since| {
            let canary = served(&sides.canaries, since);
            let stable = served(&sides.stable, since);
            (Comparison::of(&policy, &canary.stats, &stable.stats), canary.measured)
        };

        // Compare the two sides over the whole observation and, once that is longer than a window, over the last one.
        let are_healthy = sides.canaries.len() >= group.desired_canaries as usize;
        // The step in which the last canary became healthy also has the errors and delays of its start.
        let start = sides.healthy_since.plus(STEP);
        let (whole, observed) = if are_healthy && start <= now {
            observe(start)
        } else {
            (Comparison::of(&policy, &Stats::default(), &Stats::default()), Duration::ZERO)
        };
        let recent = if observed > policy.window {
            let (comparison, _) = observe(start.max(now.minus(policy.window)));
            Some(comparison)
        } else {
            None
        };

        let (mut verdict, mut message, comparison) = decide(&policy, whole, recent, observed);
        if !are_healthy {
            verdict = AnalysisVerdict::Observing;
            message = "waiting for the canaries to become healthy".to_owned();
        }
        analyses.push(Analysis { group: name.to_owned(), policy, verdict, message, observed, comparison });
    }
    analyses
}

/// Fails the deployment and reverts the job if a group has failed, whatever `auto_revert` says. Promotes if all have
/// passed and `auto_promote` asks for it. Otherwise the update changes nothing.
pub fn conclude_analysis(deployment: &Deployment, versions: &[Arc<Job>], analyses: &[Analysis]) -> DeploymentUpdate {
    let mut update = DeploymentUpdate::of(deployment.id);
    if deployment.status != DeploymentStatus::Running || analyses.is_empty() {
        return update;
    }

    let failed = analyses.iter().find(|analysis| analysis.verdict == AnalysisVerdict::Failed);
    if let Some(Analysis { group, message, .. }) = failed {
        update.status = Some(DeploymentStatus::Failed);
        update.status_description = format!("{FAILED} of group {group:?}: {message}");
        revert_to_stable(deployment, versions, &mut update);
        return update;
    }

    // The groups are promoted together, so those without an analysis have to be ready, too.
    let waiting = deployment.groups.iter().filter(|(_, group)| group.awaits_promotion());
    let are_ready = waiting.clone().all(|(_, group)| group.auto_promote && group.healthy >= group.desired_canaries);
    if are_ready && analyses.iter().all(|analysis| analysis.verdict == AnalysisVerdict::Passed) {
        update.promote = waiting.map(|(name, _)| name.clone()).collect();
    }
    update
}

/// Whether it was the analysis that failed the deployment.
pub fn failed_analysis(deployment: &Deployment) -> bool {
    deployment.status == DeploymentStatus::Failed && deployment.status_description.starts_with(FAILED)
}

/// Whether the deployment has canaries that only the analysis or an operator may promote.
pub fn awaits_analysis(deployment: &Deployment, job: &Job) -> bool {
    analyzed_groups(deployment, job).next().is_some()
}

fn analyzed_groups<'a>(
    deployment: &'a Deployment,
    job: &'a Job,
) -> impl Iterator<Item = (&'a str, AnalysisPolicy, &'a DeploymentGroup)> {
    let waiting = deployment.groups.iter().filter(|(_, group)| deployment.is_active() && group.awaits_promotion());
    waiting.filter_map(|(name, group)| Some((name.as_str(), job.group(name)?.analysis()?, group)))
}

/// The allocations of a group that are compared.
#[derive(Default)]
struct Sides {
    /// Those that are healthy.
    canaries: BTreeSet<AllocId>,
    healthy_since: Timestamp,
    stable: BTreeSet<AllocId>,
}

impl Sides {
    fn of(deployment: &Deployment, group: &str, allocs: &[&Allocation]) -> Self {
        let mut sides = Self::default();
        let runs =
            |alloc: &&&Allocation| alloc.group == group && alloc.is_live() && alloc.desired == DesiredStatus::Run;
        for alloc in allocs.iter().filter(runs) {
            match &alloc.deployment {
                Some(part) if part.id == deployment.id && part.canary && part.healthy == Some(true) => {
                    sides.canaries.insert(alloc.id);
                    sides.healthy_since = sides.healthy_since.max(part.changed_at);
                }
                _ if !alloc.is_canary() && alloc.job.version != deployment.job_version => {
                    sides.stable.insert(alloc.id);
                }
                _ => {}
            }
        }
        sides
    }
}

/// `whole` covers the observation so far, so that evidence adds up where traffic is scarce. `recent` covers its last
/// window, so that a long good time does not hide that the canaries have turned bad. The worse of the two counts.
fn decide(
    policy: &AnalysisPolicy,
    whole: Comparison,
    recent: Option<Comparison>,
    observed: Duration,
) -> (AnalysisVerdict, String, Comparison) {
    let has_enough = |comparison: &Comparison| comparison.calls_min() >= u64::from(policy.min_requests);
    let comparison = recent.filter(|recent| has_enough(recent) && recent.finding() > whole.finding()).unwrap_or(whole);

    // Canaries may fail before the window has passed, but they pass only after it.
    let (verdict, message) = match comparison.finding() {
        Finding::Worse if has_enough(&comparison) => (AnalysisVerdict::Failed, comparison.describe(policy)),
        _ if observed < policy.window => {
            let observed = observed.as_secs();
            let window = policy.window.as_secs();
            (AnalysisVerdict::Observing, format!("observed the canaries for {observed}s of {window}s"))
        }
        _ if !has_enough(&comparison) => (AnalysisVerdict::TooLittleTraffic, describe_shortage(policy, &comparison)),
        Finding::WithinLimits => (AnalysisVerdict::Passed, comparison.describe(policy)),
        _ => (
            AnalysisVerdict::Inconclusive,
            format!("{}; more traffic is needed to rule out chance", comparison.describe(policy)),
        ),
    };
    (verdict, message, comparison)
}

fn describe_shortage(policy: &AnalysisPolicy, comparison: &Comparison) -> String {
    let canary = comparison.canary.calls;
    let stable = comparison.stable.calls;
    let unit = comparison.unit.as_str();
    format!(
        "the canaries have served {canary} {unit} and the stable version {stable}, but each needs {}; send them traffic, \
         or promote the deployment yourself",
        policy.min_requests
    )
}

impl AnalysisVerdict {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Observing => "observing",
            Self::TooLittleTraffic => "too_little_traffic",
            Self::Inconclusive => "inconclusive",
            Self::Passed => "passed",
            Self::Failed => "failed",
        }
    }
}
