//! Deployments: the rollout of one job version, watched until it is healthy everywhere or has failed.

use crate::job::JobIndices;
use model::{AllocId, DeploymentId, DeploymentStatus, Index, Job, JobId, Timestamp, UpdatePolicy};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deployment {
    pub id: DeploymentId,
    pub job_id: JobId,
    pub job_version: u64,
    /// The job's indices when the deployment began.
    pub job_indices: JobIndices,
    /// It is part of a rollout in several regions, which decides when it starts and when it is successful.
    pub is_multiregion: bool,
    pub status: DeploymentStatus,
    pub status_description: String,
    /// The groups with an `update` policy, by name.
    pub groups: BTreeMap<String, DeploymentGroup>,
    pub created_at: Timestamp,
    pub modified_at: Timestamp,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// Progress of one group. The counts are of the deployment's allocations that are to run, and stay as they
/// are once it has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeploymentGroup {
    pub auto_revert: bool,
    pub auto_promote: bool,
    pub progress_deadline: Duration,
    /// The deployment fails at this time, unless another allocation becomes healthy before.
    pub require_progress_by: Timestamp,
    pub promoted: bool,
    pub desired_canaries: u32,
    /// How many allocations are to have the new version. For system jobs, the number when the deployment began;
    /// it ends once all existing ones are healthy.
    pub desired_total: u32,
    pub placed_canaries: Vec<AllocId>,
    pub placed: u32,
    pub healthy: u32,
    pub unhealthy: u32,
}

/// A change of a deployment. Fields that are not set leave it as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeploymentUpdate {
    pub id: DeploymentId,
    pub healthy: Vec<AllocId>,
    pub unhealthy: Vec<AllocId>,
    /// Groups whose canaries are to be promoted.
    pub promote: Vec<String>,
    pub status: Option<DeploymentStatus>,
    pub status_description: String,
    /// Register the newest stable version again.
    pub revert: bool,
}

impl Deployment {
    /// A deployment of the job's newest version that begins now. The catalog sets the indices.
    pub fn begin(id: DeploymentId, job: &Job, groups: BTreeMap<String, DeploymentGroup>, now: Timestamp) -> Self {
        Self {
            id,
            job_id: job.id.clone(),
            job_version: job.version,
            job_indices: JobIndices::default(),
            is_multiregion: false,
            status: DeploymentStatus::Running,
            status_description: DeploymentStatus::Running.description().to_owned(),
            groups,
            created_at: now,
            modified_at: now,
            created_at_index: Index::default(),
            modified_at_index: Index::default(),
        }
    }

    /// Whether the deployment is still in progress.
    pub fn is_active(&self) -> bool {
        !matches!(self.status, DeploymentStatus::Successful | DeploymentStatus::Failed | DeploymentStatus::Cancelled)
    }

    /// Sorts from old to new. Deployments that were restored from another cluster may all have the same index.
    pub fn creation_order(&self) -> (Index, Timestamp, DeploymentId) {
        (self.created_at_index, self.created_at, self.id)
    }

    /// Whether its canaries wait for promotion.
    pub fn awaits_promotion(&self) -> bool {
        self.is_active() && self.groups.values().any(DeploymentGroup::awaits_promotion)
    }
}

impl DeploymentGroup {
    /// `total` allocations are to get the new version, but only `canaries` of them before it is promoted.
    pub fn new(policy: &UpdatePolicy, total: u32, canaries: u32, now: Timestamp) -> Self {
        Self {
            auto_revert: policy.auto_revert,
            auto_promote: policy.auto_promote,
            progress_deadline: policy.progress_deadline,
            require_progress_by: now.plus(policy.progress_deadline),
            promoted: false,
            desired_canaries: canaries,
            desired_total: total,
            placed_canaries: Vec::new(),
            placed: 0,
            healthy: 0,
            unhealthy: 0,
        }
    }

    pub fn awaits_promotion(&self) -> bool {
        self.desired_canaries > 0 && !self.promoted
    }

    pub fn is_complete(&self) -> bool {
        !self.awaits_promotion() && self.healthy >= self.desired_total
    }
}

impl DeploymentUpdate {
    pub fn of(id: DeploymentId) -> Self {
        Self {
            id,
            healthy: Vec::new(),
            unhealthy: Vec::new(),
            promote: Vec::new(),
            status: None,
            status_description: String::new(),
            revert: false,
        }
    }

    /// Sets the status, with its usual description.
    pub fn set_status(&mut self, status: DeploymentStatus) {
        self.status = Some(status);
        status.description().clone_into(&mut self.status_description);
    }

    pub fn changes_nothing(&self) -> bool {
        *self == Self::of(self.id)
    }
}
