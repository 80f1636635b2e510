//! Evaluations (requests to reconcile a job) and plans (the changes that an evaluation proposes).

use crate::cluster::quota::OverQuota;
use crate::scheduling::deployment::Deployment;
use model::alloc::preparation::Replacement;
use model::{AllocId, Allocation, ClientStatus, EvalId, Index, JobId, NodeCounts, NodeId, Timestamp};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evaluation {
    pub id: EvalId,
    pub job_id: JobId,
    pub priority: u8,
    pub trigger: EvalTrigger,
    /// The node whose change caused the evaluation.
    pub node_id: Option<NodeId>,
    /// The evaluation that this one follows up.
    pub previous: Option<EvalId>,
    pub status: EvalStatus,
    pub status_description: String,
    /// The evaluation is not processed before this time. `NEVER`: at once.
    pub wait_until: Timestamp,
    /// By group: why allocations could not be placed.
    pub failures: BTreeMap<String, PlacementFailure>,
    /// By group: how many allocations wait for capacity.
    pub queued: BTreeMap<String, u32>,
    /// Allocations to move to more suitable nodes, as far as the job's disruption budget allows.
    pub rebalance_allocs: Vec<AllocId>,
    /// Failed allocations are replaced at once, whatever the reschedule policy says.
    pub force_reschedule: bool,
    /// The state that its newest plan was made from; capacity freed later was not considered. 0 before the first
    /// plan.
    pub snapshot_index: Index,
    pub created_at: Timestamp,
    pub modified_at: Timestamp,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvalTrigger {
    JobRegister,
    JobDeregister,
    /// A node changed, or a volume that the job waits for.
    NodeUpdate,
    /// An allocation failed, or became healthy while others of an older version wait to be replaced.
    AllocUpdate,
    /// A deployment made progress, was promoted or ended.
    DeploymentWatcher,
    NodeDrain,
    /// A periodic job is due, or a user forced it to run.
    PeriodicJob,
    /// A user stopped an allocation.
    AllocStop,
    /// Allocations were preempted by a job of higher priority.
    Preemption,
    /// Retries an evaluation that failed, after a delay.
    FailedFollowUp,
    /// The evaluation's plans were overtaken by other changes too often. It is retried when something changes.
    MaxPlanAttempts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvalStatus {
    Pending,
    /// Waits for capacity. Any change of the nodes makes it pending again.
    Blocked,
    Complete,
    Failed,
    Canceled,
}

/// Why a group could not be placed.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct PlacementFailure {
    pub nodes: NodeCounts,
    /// How many more allocations failed for the same reason.
    pub coalesced: u32,
    /// Set if nodes had capacity, but the namespace's quota was exhausted.
    pub over_quota: Option<OverQuota>,
}

/// Proposed changes, based on the catalog at `snapshot_index`. The catalog checks every placement again when
/// it applies the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub eval_id: EvalId,
    pub job_id: JobId,
    pub snapshot_index: Index,
    /// Evaluations for other jobs whose allocations this plan preempts.
    pub preemption_evals: Vec<Evaluation>,
    /// The plan continues in further commands, so the evaluation stays open.
    pub is_partial: bool,
    pub stops: Vec<PlannedStop>,
    /// Complete allocations, except `created_at_index` and `modified_at_index`, which the catalog sets.
    pub placements: Vec<Allocation>,
    /// Allocations that adopt the newest job version without a restart, because only services, checks or policies
    /// changed.
    pub in_place: Vec<AllocId>,
    /// Allocations that may perform the restart that they have asked for.
    pub restarts: Vec<AllocId>,
    /// Allocations that keep running until a node has prepared their replacement.
    pub preparations: Vec<PlannedPreparation>,
    pub failures: BTreeMap<String, PlacementFailure>,
    pub queued: BTreeMap<String, u32>,
    /// The deployment that this plan starts for the job's newest version.
    pub deployment: Option<Deployment>,
    /// When to evaluate the job again, if something is delayed (such as a reschedule).
    pub follow_up_at: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedPreparation {
    pub alloc_id: AllocId,
    pub target: Replacement,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedStop {
    pub alloc_id: AllocId,
    pub reason: String,
    /// Set if no node will report the end: `Lost` for allocations of a node that is down.
    pub client: Option<ClientStatus>,
}

impl Evaluation {
    /// An evaluation that is due at once. The catalog sets the indices.
    pub fn pending(id: EvalId, job_id: JobId, priority: u8, trigger: EvalTrigger, now: Timestamp) -> Self {
        Self {
            id,
            job_id,
            priority,
            trigger,
            node_id: None,
            previous: None,
            status: EvalStatus::Pending,
            status_description: String::new(),
            wait_until: Timestamp::NEVER,
            failures: BTreeMap::new(),
            queued: BTreeMap::new(),
            rebalance_allocs: Vec::new(),
            force_reschedule: false,
            snapshot_index: Index::default(),
            created_at: now,
            modified_at: now,
            created_at_index: Index::default(),
            modified_at_index: Index::default(),
        }
    }
}

impl Plan {
    /// Whether applying the plan would change nothing but the evaluation.
    pub fn is_noop(&self) -> bool {
        let changes = self.stops.len() + self.placements.len() + self.in_place.len() + self.restarts.len();
        changes == 0 && self.preparations.is_empty() && self.deployment.is_none()
    }
}

impl EvalStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            EvalStatus::Pending => "pending",
            EvalStatus::Blocked => "blocked",
            EvalStatus::Complete => "complete",
            EvalStatus::Failed => "failed",
            EvalStatus::Canceled => "canceled",
        }
    }
}

impl EvalTrigger {
    pub fn as_str(self) -> &'static str {
        match self {
            EvalTrigger::JobRegister => "job-register",
            EvalTrigger::JobDeregister => "job-deregister",
            EvalTrigger::NodeUpdate => "node-update",
            EvalTrigger::AllocUpdate => "alloc-failure",
            EvalTrigger::DeploymentWatcher => "deployment-watcher",
            EvalTrigger::NodeDrain => "node-drain",
            EvalTrigger::PeriodicJob => "periodic-job",
            EvalTrigger::AllocStop => "alloc-stop",
            EvalTrigger::Preemption => "preemption",
            EvalTrigger::FailedFollowUp => "failed-follow-up",
            EvalTrigger::MaxPlanAttempts => "max-plan-attempts",
        }
    }
}
