//! A node's history: the changes of its status, eligibility, drain and pressure, and the crashes of its daemons.

use crate::ids::Index;
use crate::node::pressure::PressureKind;
use crate::node::{DrainStatus, Eligibility, Node, NodeStatus};
use crate::time::Timestamp;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeEvent {
    pub kind: NodeEventKind,
    /// The resource of an event about pressure.
    pub resource: Option<PressureKind>,
    /// The details of a crash, an adoption or a repair. Empty for other events.
    pub message: String,
    pub at: Timestamp,
    pub index: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeEventKind {
    Registered,
    /// The node is reachable again.
    Reregistered,
    HeartbeatMissed,
    Eligible,
    Ineligible,
    DrainSet,
    DrainUpdated,
    DrainCanceled,
    DrainComplete,
    PressureBegan,
    PressureEnded,
    /// The ingress, the mesh proxy or DNS has ended unexpectedly.
    DaemonCrashed,
    /// The node has brought what is newer than the snapshot from which the cluster was recovered.
    Adopted,
    /// The agent has put back what another program had changed, or has slowed down doing so.
    Repaired,
    /// A backup of a volume has failed or is overdue.
    BackupProblem,
}

impl NodeEvent {
    /// How many events a node keeps.
    pub const KEPT_MAX: usize = 10;
    pub const MESSAGE_BYTES_MAX: usize = 2048;

    pub fn new(kind: NodeEventKind, at: Timestamp, index: Index) -> Self {
        Self { kind, resource: None, message: String::new(), at, index }
    }
}

impl NodeEventKind {
    /// The event that describes a change of a node, if any. Becoming suspect is no event, because that happens whenever
    /// an agent restarts. The catalog stores the result, so changing it needs a new feature level.
    pub fn of_change(before: Option<&Node>, after: &Node) -> Option<Self> {
        let Some(before) = before else { return Some(Self::Registered) };
        if before.status.is_reachable() != after.status.is_reachable() {
            return Some(if after.status == NodeStatus::Ready || after.status == NodeStatus::Suspect {
                Self::Reregistered
            } else {
                Self::HeartbeatMissed
            });
        }
        let is_complete = after.last_drain.as_ref().is_some_and(|drain| drain.status == DrainStatus::Complete);
        match (before.drain, after.drain) {
            (None, Some(_)) => Some(Self::DrainSet),
            (Some(old), Some(new)) => (old != new).then_some(Self::DrainUpdated),
            (Some(_), None) if is_complete => Some(Self::DrainComplete),
            (Some(_), None) => Some(Self::DrainCanceled),
            (None, None) if before.eligibility == after.eligibility => None,
            (None, None) if after.eligibility == Eligibility::Eligible => Some(Self::Eligible),
            (None, None) => Some(Self::Ineligible),
        }
    }
}
