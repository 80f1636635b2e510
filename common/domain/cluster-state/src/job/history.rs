//! A job's history: who changed it, and how its groups were scaled.

use model::{Actor, DeploymentId, EvalId, Index, Timestamp};
use std::sync::Arc;

/// One change of a job or of one of its deployments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobChange {
    pub at: Timestamp,
    pub action: JobAction,
    /// The version that it created or affected.
    pub version: u64,
    /// Set if it changed a deployment.
    pub deployment: Option<DeploymentId>,
    /// `None`: the servers made the change without a request.
    pub author: Option<Arc<Actor>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobAction {
    /// A job file or an earlier version was registered.
    Submit,
    Dispatch,
    /// A periodic job was launched.
    Launch,
    Scale,
    Restart,
    /// A failed deployment restored the newest stable version.
    AutoRevert,
    Stop,
    MarkStable,
    MarkUnstable,
    Tag,
    Untag,
    Promote,
    Pause,
    Resume,
    Fail,
    /// Any other change of a deployment, such as of its allocations' health.
    UpdateDeployment,
}

/// A request to change a group's count, or a message from an autoscaler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalingEvent {
    pub group: String,
    /// The new count. `None`: the count was not to change.
    pub count: Option<u32>,
    /// The count before. Set by the catalog, whatever the caller says.
    pub previous_count: u32,
    pub message: String,
    /// The autoscaler reports an error.
    pub is_error: bool,
    /// Details as a JSON object; may be empty.
    pub meta: String,
    pub eval_id: Option<EvalId>,
    /// Assigned by the catalog, like `index`.
    pub at: Timestamp,
    pub index: Index,
}

impl JobChange {
    /// How many changes a job keeps, besides those that created its retained versions.
    pub const KEPT_MAX: usize = 32;
}

impl JobAction {
    pub fn creates_version(self) -> bool {
        matches!(self, Self::Submit | Self::Dispatch | Self::Launch | Self::Scale | Self::Restart | Self::AutoRevert)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Submit => "submitted",
            Self::Dispatch => "dispatched",
            Self::Launch => "launched",
            Self::Scale => "scaled",
            Self::Restart => "restarted",
            Self::AutoRevert => "auto-reverted",
            Self::Stop => "stopped",
            Self::MarkStable => "marked stable",
            Self::MarkUnstable => "marked unstable",
            Self::Tag => "tagged",
            Self::Untag => "untagged",
            Self::Promote => "promoted",
            Self::Pause => "paused",
            Self::Resume => "resumed",
            Self::Fail => "failed",
            Self::UpdateDeployment => "deployment updated",
        }
    }
}

impl ScalingEvent {
    /// How many events are kept per group.
    pub const KEPT_MAX: usize = 20;
}
