//! Conversions of deployments, and of an allocation's part in one.

use crate::convert::{enum_pairs, message};
use crate::pb;
use cluster_state::{Deployment, DeploymentGroup, DeploymentUpdate, JobIndices};
use model::{AllocDeployment, DeploymentStatus};

message! {
    Deployment = pb::Deployment {
        id, job_id, job_version, job_indices with omit_default, is_multiregion, status, status_description, groups,
        created_at, modified_at, created_at_index, modified_at_index,
    }
}

message! { JobIndices = pb::JobIndices { created, modified, job_modified } }

message! {
    DeploymentGroup = pb::DeploymentGroup {
        auto_revert, auto_promote, progress_deadline, require_progress_by, promoted, desired_canaries, desired_total,
        placed_canaries, placed, healthy, unhealthy,
    }
}

message! { AllocDeployment = pb::AllocDeployment { id, healthy, changed_at, canary } }

message! {
    DeploymentUpdate = pb::DeploymentUpdate { id, healthy, unhealthy, promote, status, status_description, revert }
}

enum_pairs!(
    DeploymentStatus,
    pb::DeploymentStatus,
    Pending,
    Running,
    Paused,
    Blocked,
    Unblocking,
    Successful,
    Failed,
    Cancelled
);
