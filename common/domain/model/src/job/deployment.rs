//! The status of a deployment, which is the rollout of one job version. The phases of a multiregion rollout follow it.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeploymentStatus {
    /// Waits for its turn among the job's regions. The previous version keeps running.
    Pending,
    Running,
    /// No allocations are placed or replaced until the deployment is resumed.
    Paused,
    /// Complete in this region; waits for the others.
    Blocked,
    /// Complete in all regions; waits until those that are blocked have noticed.
    Unblocking,
    Successful,
    Failed,
    /// A newer version replaced it, or the job was stopped.
    Cancelled,
}

impl DeploymentStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            DeploymentStatus::Pending => "pending",
            DeploymentStatus::Running => "running",
            DeploymentStatus::Paused => "paused",
            DeploymentStatus::Blocked => "blocked",
            DeploymentStatus::Unblocking => "unblocking",
            DeploymentStatus::Successful => "successful",
            DeploymentStatus::Failed => "failed",
            DeploymentStatus::Cancelled => "cancelled",
        }
    }

    /// The description of a deployment that has this status for no particular reason.
    pub fn description(self) -> &'static str {
        match self {
            DeploymentStatus::Pending => "Deployment is pending, waiting for peer region",
            DeploymentStatus::Running => "Deployment is running",
            DeploymentStatus::Paused => "Deployment is paused",
            DeploymentStatus::Blocked => "Deployment is complete but waiting for peer region",
            DeploymentStatus::Unblocking => "Deployment is unblocking remaining regions",
            DeploymentStatus::Successful => "Deployment completed successfully",
            DeploymentStatus::Failed => "Deployment marked as failed",
            DeploymentStatus::Cancelled => "Deployment is cancelled",
        }
    }
}
