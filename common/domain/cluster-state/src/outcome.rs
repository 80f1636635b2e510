//! The result of applying a command: the index at which it took effect, or why it was refused.

use crate::scheduling::eval::EvalStatus;
use crate::store::TxnResult;
use model::{
    AllocId, DeploymentId, DeploymentStatus, Epoch, EvalId, Index, JobId, LockSessionId, NodeId, Role, ServerId,
};
use std::fmt;
use std::net::IpAddr;

/// The command took effect.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Applied {
    pub index: Index,
    /// Parts of a plan or report that no longer fit the newest state and were left out.
    pub dropped: Vec<AllocId>,
    /// What the operations of a transaction read or wrote, in order. Deletions have no result.
    pub results: Vec<TxnResult>,
}

/// Why a command changed nothing. All servers decide alike, so refusals are part of the replicated history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A command with this or a newer log index was already applied.
    OldIndex {
        applied: Index,
    },
    NotBootstrapped,
    AlreadyBootstrapped,
    /// `range` as text, and what is wrong with it.
    RangeInvalid {
        range: String,
        reason: String,
    },
    /// The command needs a feature level that the cluster has not reached.
    FeatureLevelTooLow {
        cluster: u32,
        needed: u32,
    },
    /// A feature level can only be raised.
    FeatureLevelLowered {
        cluster: u32,
        requested: u32,
    },
    ServerUnknown {
        id: ServerId,
    },
    TokenUnknown,
    TokenSpent,
    TokenExpired,
    /// The token is for another role than `requested`.
    TokenRole {
        requested: Role,
    },
    TokenExists,
    TooManyTokens {
        max: u32,
    },
    /// The nodes' kernel tables have no room for another node.
    TooManyNodes {
        max: u32,
    },
    /// Another live node or server holds the name.
    NameTaken {
        name: String,
    },
    /// Another node that is not down has the address, so packets for one would reach the other.
    AddressTaken {
        address: IpAddr,
    },
    NameInvalid {
        name: String,
    },
    NodeUnknown {
        id: NodeId,
    },
    EpochNotNewer {
        known: Epoch,
        got: Epoch,
    },
    EpochStale {
        known: Epoch,
        got: Epoch,
    },
    AddressesExhausted {
        range: String,
    },
    JobUnknown {
        id: JobId,
    },
    JobInvalid {
        id: JobId,
        reason: String,
    },
    /// The job was changed in the meantime.
    JobIndexConflict {
        id: JobId,
        expected: Index,
        current: Index,
    },
    /// A draining node cannot become eligible.
    NodeDraining {
        id: NodeId,
    },
    DeploymentUnknown {
        id: DeploymentId,
    },
    DeploymentEnded {
        id: DeploymentId,
        status: DeploymentStatus,
    },
    /// There are no canaries to promote, or not all of them are healthy.
    NotPromotable {
        reason: String,
    },
    /// A key, variable or setting was changed since the caller read it.
    CasMismatch {
        name: String,
        expected: Index,
        current: Index,
    },
    /// Another session holds the key, or its lock delay has not passed.
    KeyLocked {
        key: String,
    },
    /// The session does not exist or has ended.
    SessionUnknown {
        id: LockSessionId,
    },
    /// The value cannot be stored under this name; the reason says why.
    StoreInvalid {
        name: String,
        reason: String,
    },
    /// Operations of a transaction failed: the position of each, and why.
    TransactionFailed {
        failures: Vec<(u32, String)>,
    },
    /// The evaluation belongs to another job than the command.
    EvalMismatch {
        id: EvalId,
        job_id: JobId,
    },
    EvalUnknown {
        id: EvalId,
    },
    /// The plan's evaluation was canceled or completed in the meantime; a newer one covers the job.
    EvalNotPending {
        id: EvalId,
        status: EvalStatus,
    },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::OldIndex { applied } => write!(f, "the log is already applied up to index {applied}"),
            Refusal::NotBootstrapped => f.write_str("the cluster is not bootstrapped; run `meshctl server init` first"),
            Refusal::AlreadyBootstrapped => f.write_str(
                "the cluster is already bootstrapped; join it with a token instead of initializing it again",
            ),
            Refusal::RangeInvalid { range, reason } => write!(f, "invalid address range {range}: {reason}"),
            Refusal::FeatureLevelTooLow { cluster, needed } => {
                write!(
                    f,
                    "requires feature level {needed}, but the cluster is at {cluster}; upgrade every server first"
                )
            }
            Refusal::FeatureLevelLowered { cluster, requested } => {
                write!(f, "cannot lower the feature level from {cluster} to {requested}")
            }
            Refusal::ServerUnknown { id } => write!(f, "server {id} not found; see `meshctl server members`"),
            Refusal::TokenUnknown => {
                f.write_str("the join token is unknown to this cluster; create one with `meshctl token create`")
            }
            Refusal::TokenSpent => f.write_str("the join token is used up; create another with `meshctl token create`"),
            Refusal::TokenExpired => {
                f.write_str("the join token has expired; create another with `meshctl token create`")
            }
            Refusal::TokenRole { requested } => {
                let role = requested.as_str();
                write!(f, "the join token is not for role {role}; create one with `meshctl token create --role {role}`")
            }
            Refusal::TokenExists => f.write_str("a join token with this digest already exists; create another"),
            Refusal::TooManyNodes { max } => write!(
                f,
                "the cluster has {max} nodes, which is all that a node's tables hold; remove a node, or use another region"
            ),
            Refusal::TooManyTokens { max } => {
                write!(f, "reached the limit of {max} unused join tokens; wait until some are used or expire")
            }
            Refusal::NameTaken { name } => {
                write!(
                    f,
                    "the name {name:?} is already in use by a live member; choose another with `--name` or stop that \
                     member"
                )
            }
            Refusal::AddressTaken { address } => {
                write!(
                    f,
                    "the address {address} is already in use by a live node; set another with `--advertise` or stop \
                     that node"
                )
            }
            Refusal::NameInvalid { name } => {
                write!(f, "invalid name {name:?}: expected 1 to 63 letters, digits, `-`, `_` or `.`")
            }
            Refusal::NodeUnknown { id } => {
                write!(f, "node {id} is not registered; its agent must open a session first")
            }
            Refusal::EpochNotNewer { known, got } => {
                write!(f, "epoch {got} is not newer than the node's {known}; restart the agent")
            }
            Refusal::EpochStale { known, got } => {
                write!(f, "stale epoch {got}: the node is at epoch {known}; a newer agent has taken over")
            }
            Refusal::AddressesExhausted { range } => {
                write!(
                    f,
                    "address range {range} is exhausted; a larger range can only be set when a cluster is initialized"
                )
            }
            Refusal::JobUnknown { id } => {
                let name = id.name();
                let namespace = id.namespace();
                write!(f, "job {name:?} not found in namespace {namespace:?}; see `meshctl job status`")
            }
            Refusal::JobInvalid { id, reason } => write!(f, "job {:?}: {reason}", id.name()),
            Refusal::JobIndexConflict { expected, current, .. } => write!(
                f,
                "Enforcing job modify index {expected}: job exists with conflicting job modify index: {current}; \
                 review the newer job and plan again"
            ),
            Refusal::NodeDraining { id } => {
                write!(f, "node {id} is draining; stop the drain with `meshctl node drain -disable` first")
            }
            Refusal::DeploymentUnknown { id } => {
                write!(f, "deployment {id} not found; see `meshctl deployment list`")
            }
            Refusal::DeploymentEnded { id, status } => {
                write!(f, "deployment {id} is {} and can no longer be changed", status.as_str())
            }
            Refusal::NotPromotable { reason } => f.write_str(reason),
            Refusal::CasMismatch { name, expected, current } => write!(
                f,
                "cas error: {name:?} was last modified at index {current}, not at {expected}; read it again and retry"
            ),
            Refusal::KeyLocked { key } => {
                write!(f, "key {key:?} is locked by another session; retry when it is released")
            }
            // Consul's clients recognize this error by its first words.
            Refusal::SessionUnknown { id } => {
                write!(f, "invalid session \"{id}\": not found or expired; create a new one")
            }
            Refusal::StoreInvalid { name, reason } => write!(f, "{name:?}: {reason}"),
            Refusal::TransactionFailed { failures } => {
                let failures: Vec<String> =
                    failures.iter().map(|(position, reason)| format!("operation {position}: {reason}")).collect();
                write!(f, "transaction rolled back: {}", failures.join("; "))
            }
            Refusal::EvalMismatch { id, job_id } => {
                write!(f, "evaluation {id} belongs to another job, {:?}", job_id.to_string())
            }
            Refusal::EvalUnknown { id } => write!(f, "evaluation {id} not found"),
            Refusal::EvalNotPending { id, status } => {
                write!(f, "evaluation {id} is {}; a newer one supersedes it", status.as_str())
            }
        }
    }
}

impl std::error::Error for Refusal {}
