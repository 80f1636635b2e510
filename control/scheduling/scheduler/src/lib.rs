//! The scheduler as a pure function: [`plan`] compares what a job asks for with what exists and
//! returns the changes to make.
//!
//! ```text
//!   job + allocations ──reconcile::slots──> which allocation holds which slot ──deployment──> what may change now
//!                     ──reconcile──> stops, in-place updates, slots to fill (system: nodes to fill)
//!   slots + cluster ──placement──> feasibility (by class) ──> fit (capacity, ports) ──> rank ──> allocation
//! ```
//!
//! The same inputs and the same seed give the same plan on every machine. A plan is only a proposal:
//! the catalog checks every placement again against the newest state when it applies the plan.

mod cluster;
mod deployment;
mod feasibility;
mod gate;
mod placement;
mod random;
mod rank;
mod rebalance;
mod reconcile;

pub use cluster::state::ClusterState;
pub use deployment::analysis::{
    Analysis, AnalysisVerdict, Comparison, Sample, Served, Unit, analyze_canaries, awaits_analysis, conclude_analysis,
    failed_analysis,
};
pub use deployment::clock_jump::{ClockJump, ClockJumpDetector, clock_agrees_with_majority};
pub use deployment::watcher::{UNHEALTHY, roll_back, was_rolled_back, watch_deployment};
pub use feasibility::constraint::{referenced_jobs, satisfies};
pub use feasibility::may_run;
pub use gate::{Availability, Closed, Disruption, Gate, Limit};
pub use placement::explain::{NodeExplanation, explain_nodes, why_not_on};
pub use rebalance::{GAIN_MIN, Move, rebalance};
pub use reconcile::GroupChanges;
pub use reconcile::dependencies::unmet_dependencies;
pub use reconcile::job_diff::{GroupChange, group_change, keeps_task};
pub use reconcile::regional::RegionalView;
pub use reconcile::sticky_volumes::{is_volume_replaced, may_stop_for_move};

use cluster_state::{Deployment, Evaluation, Plan, QuotaBudget, RecoveryHold, SchedulerSettings, StickyClaim};
use model::{AllocId, Allocation, Job, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The state that a plan is computed from.
#[derive(Clone, Debug)]
pub struct ClusterView<'a> {
    pub state: &'a ClusterState,
    /// The versions of the evaluated job that the catalog keeps, newest first. Only these can be placed.
    pub versions: &'a [Arc<Job>],
    /// The allocations of the evaluated job, including ended ones, which show how often a slot has failed.
    pub allocs: Vec<&'a Allocation>,
    /// The newest deployment of the evaluated job, whatever its status.
    pub deployment: Option<&'a Deployment>,
    pub settings: SchedulerSettings,
    /// What the job has to wait for before anything is placed, as sentences; see [`unmet_dependencies`].
    pub unmet_dependencies: Vec<String>,
    /// Allocations of the job that should move to a better node, within its disruption budget.
    pub rebalance_allocs: Vec<AllocId>,
    /// Whether to replace failed allocations now, regardless of the reschedule policy.
    pub force_reschedule: bool,
    /// What is left of the quota of the job's namespace.
    pub quota: Option<QuotaBudget>,
    /// A recent jump of the clock that `now` was read from.
    pub clock_jump: ClockJump,
    /// Whether a drain stops allocations that cannot be placed elsewhere before its deadline, as in Nomad.
    pub drains_without_capacity: bool,
    /// Whether the catalog admits what [`Job::starts_first_by_default`] asks for.
    pub starts_first_by_default: bool,
    /// Plan as if the nodes had prepared every replacement, to show what will happen then.
    pub is_dry_run: bool,
    pub regional: RegionalView,
    /// While it is set, the job's allocations stay as they are.
    pub recovery_hold: Option<RecoveryHold>,
    /// The job's claims on sticky volumes, ordered by slot.
    pub sticky_claims: Vec<&'a StickyClaim>,
    /// If it has none: the claims of jobs that no longer run, one of which it may be under a new name.
    pub abandoned_claims: Vec<&'a StickyClaim>,
}

impl<'a> ClusterView<'a> {
    /// A view with default settings and no unmet dependencies.
    pub fn new(
        state: &'a ClusterState,
        versions: &'a [Arc<Job>],
        allocs: Vec<&'a Allocation>,
        deployment: Option<&'a Deployment>,
    ) -> Self {
        Self {
            state,
            versions,
            allocs,
            deployment,
            settings: SchedulerSettings::default(),
            unmet_dependencies: Vec::new(),
            rebalance_allocs: Vec::new(),
            force_reschedule: false,
            quota: None,
            clock_jump: ClockJump::default(),
            drains_without_capacity: false,
            starts_first_by_default: true,
            is_dry_run: false,
            regional: RegionalView::default(),
            recovery_hold: None,
            sticky_claims: Vec::new(),
            abandoned_claims: Vec::new(),
        }
    }
}

/// Computes the changes that bring the evaluated job to what it asks for. `job` is its newest
/// version, or `None` if it no longer exists. A periodic or parameterized job never runs itself, only
/// the jobs made from it do.
pub fn plan(view: &ClusterView<'_>, eval: &Evaluation, job: Option<&Job>, now: Timestamp, seed: u64) -> Plan {
    match job {
        Some(job) if job.is_template() => stop_all(view, eval, "the job is periodic or parameterized now", now),
        job => explain(view, eval, job, now, seed).0,
    }
}

/// Like [`plan`], but also returns the changes per group, for dry runs. Those of a periodic or parameterized job show
/// what a job made from it would change.
pub fn explain(
    view: &ClusterView<'_>,
    eval: &Evaluation,
    job: Option<&Job>,
    now: Timestamp,
    seed: u64,
) -> (Plan, BTreeMap<String, GroupChanges>) {
    match job {
        Some(job) if !job.stopped && job.id == eval.job_id => {
            let mut plan = empty_plan(view, eval);
            let changes = if let Some(hold) = view.recovery_hold {
                reconcile::hold_for_recovery(&mut plan, view, hold, now);
                BTreeMap::new()
            } else if view.regional.is_held {
                reconcile::regional::hold(&mut plan, view, job, now, seed)
            } else {
                reconcile::reconcile(&mut plan, view, job, now, seed)
            };
            (plan, changes)
        }
        Some(_) => (stop_all(view, eval, "the job is stopped", now), BTreeMap::new()),
        None => (stop_all(view, eval, "the job was removed", now), BTreeMap::new()),
    }
}

fn stop_all(view: &ClusterView<'_>, eval: &Evaluation, reason: &str, now: Timestamp) -> Plan {
    let mut plan = empty_plan(view, eval);
    reconcile::stop_all(&mut plan, view, reason, now);
    plan
}

fn empty_plan(view: &ClusterView<'_>, eval: &Evaluation) -> Plan {
    Plan {
        eval_id: eval.id,
        job_id: eval.job_id.clone(),
        snapshot_index: view.state.index,
        is_partial: false,
        preemption_evals: Vec::new(),
        stops: Vec::new(),
        placements: Vec::new(),
        in_place: Vec::new(),
        restarts: Vec::new(),
        preparations: Vec::new(),
        failures: Default::default(),
        queued: Default::default(),
        deployment: None,
        follow_up_at: None,
    }
}
