//! An allocation that has to stop before its replacement starts does so only once the replacement's node is ready.
//!
//! ```text
//!  a plan or a volume's move asks ──> Pending ──the leader calls the node──> Ready or Failed ──> the next plan
//! ```

use crate::{Allocation, ClientStatus, DesiredStatus, Job, Node, NodeId, TaskGroup, Timestamp};
use std::time::Duration;

/// Agents of earlier releases lack this attribute, and are not asked.
pub const PREPARES_ATTRIBUTE: &str = "meshctl.prepares";
/// Where the leader calls an agent.
pub const PATH: &str = "/v1/client/prepare";

/// It is stored in the allocation that is to be replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preparation {
    pub target: Replacement,
    pub state: PreparationState,
    /// Why it has failed or, while it is pending, why the attempt before has.
    pub error: String,
    pub changed_at: Timestamp,
}

/// What is to start, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    pub node_id: NodeId,
    pub job_version: u64,
    pub group: String,
    /// A request to rebalance counts for one plan only, so it has to be repeated with the result.
    pub is_rebalancing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreparationState {
    Pending,
    Ready,
    Failed,
    /// The node has gone out of service, which says nothing about the job.
    Abandoned,
}

impl Preparation {
    /// For how long a success counts. The node keeps what it has fetched for longer.
    pub const READY_FOR: Duration = Duration::from_secs(300);
    /// The pause after a failure.
    pub const RETRY_DELAY: Duration = Duration::from_secs(30);

    /// `None` if it has to be asked for again.
    pub fn state_at(&self, now: Timestamp) -> Option<PreparationState> {
        let lasts = match self.state {
            PreparationState::Pending => Duration::MAX,
            PreparationState::Ready => Self::READY_FOR,
            PreparationState::Failed => Self::RETRY_DELAY,
            PreparationState::Abandoned => Duration::ZERO,
        };
        // Servers' clocks differ a little, in either direction.
        let age = now.since(self.changed_at).max(self.changed_at.since(now));
        (age < lasts).then_some(self.state)
    }
}

impl Allocation {
    /// Whether it may stop only after `node` has prepared `group` of `job`.
    pub fn needs_preparation(&self, job: &Job, group: &TaskGroup, node: &Node) -> bool {
        self.client == ClientStatus::Running && (job.gates(group) || !group.volumes.is_empty()) && node.prepares()
    }

    /// The replacement that a node is preparing now.
    pub fn pending_replacement(&self) -> Option<&Replacement> {
        self.preparation_in(PreparationState::Pending).map(|preparation| &preparation.target)
    }

    /// Why this allocation of an older version is not replaced by `version`.
    pub fn failed_update_to(&self, version: u64) -> Option<&str> {
        let failed = self.preparation_in(PreparationState::Failed)?;
        (failed.target.job_version == version && self.job.version != version).then_some(&failed.error)
    }

    fn preparation_in(&self, state: PreparationState) -> Option<&Preparation> {
        let is_running = self.is_live() && self.desired == DesiredStatus::Run;
        self.preparation.as_deref().filter(|preparation| is_running && preparation.state == state)
    }
}

impl Node {
    pub fn prepares(&self) -> bool {
        self.attributes.contains_key(PREPARES_ATTRIBUTE)
    }
}
