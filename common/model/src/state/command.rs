//! The replicated commands, which are the only way to change the catalog.
//!
//! A command carries everything that its application needs, including time and ids: applying must be
//! deterministic, so it has neither a clock nor random numbers. `feature_level` is the lowest of the
//! [`features`] levels that understands the command. A server refuses to propose commands above the cluster's level,
//! and halts on a committed command that it does not understand.

use crate::acl::AclChange;
use crate::alloc::AllocUpdate;
use crate::cluster::ca::CaChange;
use crate::cluster::quota::QuotaChange;
use crate::cluster::region::LinkChange;
use crate::csi::VolumeChange;
use crate::features;
use crate::federation::ImportChange;
use crate::ids::{AllocId, Epoch, EvalId, Index, JobId, NodeId, ServerId};
use crate::job::Job;
use crate::job::scaling::ScalingEvent;
use crate::job::tag::TagChange;
use crate::job::workload::SigningKeyChange;
use crate::mesh::entry::ConfigChange;
use crate::mesh::settings::MeshChange;
use crate::namespace::NamespaceChange;
use crate::node::dynamic_volume::HostVolumeChange;
use crate::node::{Drain, Eligibility, Node, NodeStatus, NodeStatusChange};
use crate::scheduling::deployment::DeploymentUpdate;
use crate::scheduling::eval::{Evaluation, Plan};
use crate::scheduling::settings::{PoolChange, SchedulerSettings};
use crate::service::connect::IntentionChange;
use crate::service::external::ExternalChange;
use crate::service::node_service::{NodeCheck, NodeService, RegistrationChanges};
use crate::service::prepared_query::QueryChange;
use crate::state::chunked_restore::RestoreStep;
use crate::state::gc::Garbage;
use crate::state::image::CatalogImage;
use crate::store::lock::LockChange;
use crate::store::user_event::UserEvent;
use crate::store::{Autopilot, KvChange, TxnOp, VariableChange};
use crate::time::Timestamp;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// A command with the proposer's wall-clock time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    pub proposed_at: Timestamp,
    pub feature_level: u32,
    pub command: Command,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// The first command of a cluster: sets its certificate authority and address ranges.
    Bootstrap {
        authority: CertificateAuthority,
        alloc_range: IpNet,
        vip_range: IpNet,
    },
    UpsertServer(ServerRecord),
    RemoveServer {
        id: ServerId,
    },
    CreateToken(JoinToken),
    /// Uses a join token once, for the named node or server. Refused if the token is unknown, used up, expired or
    /// for another role.
    UseToken {
        digest: [u8; 32],
        role: Role,
        name: String,
        /// See [`JoinToken::last_user`].
        user: Option<[u8; 32]>,
    },
    /// A node's session has started: adds or updates the node, with a new epoch. Refused if another live node has
    /// the name, or if the epoch is not newer.
    RegisterNode(Box<Node>),
    SetNodeStatus {
        node_id: NodeId,
        epoch: Epoch,
        status: NodeStatus,
        evals: Vec<Evaluation>,
    },
    RegisterJob {
        job: Box<Job>,
        eval: Evaluation,
        /// If set, refused unless the job's specification last changed at this index. 0: the job must not exist yet.
        enforce_index: Option<Index>,
    },
    /// Registers a job and applies the first plan for it, which the scheduler made in advance: one log entry instead of
    /// two. If parts of the plan no longer fit, the evaluation stays open.
    PlaceJob {
        job: Box<Job>,
        eval: Evaluation,
        enforce_index: Option<Index>,
        plan: Box<Plan>,
    },
    /// Marks the job as stopped. With `purge`, it is removed once nothing of it runs.
    DeregisterJob {
        job_id: JobId,
        purge: bool,
        eval: Evaluation,
    },
    /// Applies a plan: stops and places allocations, and completes or blocks the evaluation. Placements that no
    /// longer fit are left out and reported.
    ApplyPlan {
        plan: Box<Plan>,
        follow_up: Option<Evaluation>,
    },
    /// Stores a node's reports about its allocations. Refused if the epoch is not the node's newest; reports
    /// about other nodes' allocations are ignored.
    UpdateAllocs {
        node_id: NodeId,
        epoch: Epoch,
        updates: Vec<AllocUpdate>,
        evals: Vec<Evaluation>,
    },
    /// Restores an operator's snapshot: replaces what users configured, and keeps the cluster's current infrastructure
    /// (servers, certificate authority, live nodes, tokens). Refused if the address ranges differ.
    RestoreCatalog {
        image: Box<CatalogImage>,
        evals: Vec<Evaluation>,
    },
    UpsertEvals(Vec<Evaluation>),
    /// Stops these allocations on a user's request; the evaluations replace them.
    StopAllocs {
        alloc_ids: Vec<AllocId>,
        evals: Vec<Evaluation>,
    },
    /// As `DeregisterJob` or `StopAllocs` for the job of the evaluation, but nodes skip every `shutdown_delay`.
    StopWithoutDelay {
        target: crate::StopTarget,
        eval: Evaluation,
    },
    /// Removes a node whatever its status. Its allocations are lost; the evaluations replace them.
    PurgeNode {
        node_id: NodeId,
        evals: Vec<Evaluation>,
    },
    SetFeatureLevel {
        level: u32,
    },
    SetNodeEligibility {
        node_id: NodeId,
        eligibility: Eligibility,
        evals: Vec<Evaluation>,
    },
    /// Starts or changes a node's drain; `None` ends it. A draining node gets no new allocations.
    SetNodeDrain {
        node_id: NodeId,
        drain: Option<Drain>,
        /// The node's eligibility when it no longer drains.
        eligibility: Eligibility,
        /// Stored in [`crate::LastDrain`]. If empty, the stored values stay.
        meta: BTreeMap<String, String>,
        evals: Vec<Evaluation>,
    },
    /// Refused if the deployment has ended.
    UpdateDeployment {
        update: DeploymentUpdate,
        eval: Evaluation,
    },
    /// As `SetNodeStatus`, with a reason for operators.
    SetNodeStatusWithReason {
        node_id: NodeId,
        epoch: Epoch,
        status: NodeStatus,
        reason: String,
        evals: Vec<Evaluation>,
    },
    /// As `SetNodeStatusWithReason` for several nodes at once. Changes with a stale epoch are skipped.
    SetNodeStatuses {
        changes: Vec<NodeStatusChange>,
        evals: Vec<Evaluation>,
    },
    ChangeKv(KvChange),
    ChangeVariable(VariableChange),
    /// If `cas` is set, refused unless the settings last changed at this index.
    SetAutopilot {
        autopilot: Autopilot,
        cas: Option<Index>,
    },
    /// Registers a job that was dispatched from a parameterized one, unless a job with the same token exists.
    DispatchJob {
        child: Box<Job>,
        eval: Evaluation,
    },
    /// A periodic job is due: registers the job made from it. Without one, only the time is noted.
    LaunchPeriodic {
        parent: JobId,
        launch: Timestamp,
        child: Option<Box<Job>>,
        eval: Evaluation,
    },
    /// Marks a job version as stable or not. A failed deployment reverts to the newest stable version.
    MarkStable {
        job_id: JobId,
        version: u64,
        stable: bool,
    },
    /// Restarts a job: creates a new version with the same specification, so that all its allocations are replaced
    /// according to its update policy.
    RestartJob {
        job_id: JobId,
        eval: Evaluation,
    },
    CollectGarbage(Box<Garbage>),
    /// If `cas` is set, refused unless the settings last changed at this index.
    SetScheduler {
        settings: SchedulerSettings,
        cas: Option<Index>,
    },
    ChangePool(PoolChange),
    ChangeLock(LockChange),
    /// Carries evaluations of the jobs that wait for the volume.
    ChangeVolume {
        change: VolumeChange,
        evals: Vec<Evaluation>,
    },
    ChangeHostVolume(HostVolumeChange),
    TagJobVersion {
        job_id: JobId,
        change: TagChange,
    },
    /// Refused unless the evaluation broker is paused, or if one of `ids` has placed allocations that are live.
    DeleteEvals {
        ids: Vec<EvalId>,
        /// Blocked evaluations that only stop waiting for capacity.
        unblock: Vec<EvalId>,
    },
    ChangeExternal(ExternalChange),
    ChangeAcl(AclChange),
    ChangeNamespace(NamespaceChange),
    ChangeQuota(QuotaChange),
    /// Changes a group's count, or only records a scaling event.
    ScaleJob {
        job_id: JobId,
        event: ScalingEvent,
        /// Added only if the count changes.
        eval: Evaluation,
    },
    /// Sets how many allocations of a multiregion job run here in place of other regions, by region.
    SetTakeover {
        job_id: JobId,
        shares: BTreeMap<String, u32>,
        eval: Evaluation,
    },
    ChangeCa(CaChange),
    ChunkedRestore(RestoreStep),
    /// Replaces all services and checks that are registered at the node's agent.
    SetNodeServices {
        node_id: NodeId,
        epoch: Epoch,
        services: Vec<NodeService>,
        /// Node-level checks.
        checks: Vec<NodeCheck>,
    },
    /// Changes some of them.
    ChangeNodeServices {
        node_id: NodeId,
        epoch: Epoch,
        changes: RegistrationChanges,
    },
    ChangeSigningKeys(SigningKeyChange),
    ChangeIntention(IntentionChange),
    ChangeConfig(ConfigChange),
    ChangeMesh(MeshChange),
    ChangeImports(Box<ImportChange>),
    ChangeLink(LinkChange),
    /// Changes keys and external services atomically.
    Transaction(Vec<TxnOp>),
    ChangeQuery(QueryChange),
    FireEvent(UserEvent),
    /// Records how far a server has written its audit log.
    SetAuditCheckpoint(crate::cluster::audit::AuditCheckpoint),
    /// Changes a namespace, quota, node pool, policy, role, token, intention or link. Refused unless that was last
    /// changed at this index; 0: unless it does not exist yet.
    CheckAndSet {
        since: Index,
        change: Box<Command>,
    },
    /// A command that somebody has requested. The catalog records the author with what it changes.
    Attributed {
        author: std::sync::Arc<crate::Actor>,
        change: Box<Command>,
    },
}

impl Command {
    /// Makes the command conditional on its object's modify index. `None`: unconditional.
    pub fn with_cas(self, since: Option<Index>) -> Command {
        match since {
            Some(since) => Command::CheckAndSet { since, change: Box::new(self) },
            None => self,
        }
    }

    /// The lowest feature level that a cluster must have for this command, so that every server understands it.
    pub fn feature_level(&self) -> u32 {
        match self {
            _ if self.has_verbatim_fields() => features::VERBATIM_REGISTRATIONS,
            Command::Bootstrap { .. }
            | Command::UpsertServer(_)
            | Command::RemoveServer { .. }
            | Command::SetFeatureLevel { .. } => features::INITIAL,
            Command::ChangeLink(change) => change.feature_level(),
            Command::RegisterJob { job, .. }
            | Command::PlaceJob { job, .. }
            | Command::DispatchJob { child: job, .. }
            | Command::LaunchPeriodic { child: Some(job), .. } => job.feature_level(),
            Command::SetNodeServices { services, .. }
                if services.iter().any(|service| crate::ConnectionPolicy::is_in(&service.meta)) =>
            {
                features::CONNECTION_POLICIES
            }
            Command::ChangeNodeServices { .. } => features::NODE_SERVICE_CHANGES,
            Command::RegisterNode(node) if !node.inventory.dynamic_volumes.is_empty() => features::DYNAMIC_HOST_VOLUMES,
            Command::ChangeHostVolume(_) => features::DYNAMIC_HOST_VOLUMES,
            Command::TagJobVersion { .. } => features::VERSION_TAGS,
            Command::SetTakeover { .. } => features::MULTIREGION_JOBS,
            Command::SetAuditCheckpoint(_) => features::AUDIT_CHECKPOINTS,
            Command::DeleteEvals { .. } => features::EVAL_DELETION,
            Command::StopWithoutDelay { .. } => features::STOP_WITHOUT_DELAY,
            Command::PurgeNode { .. } => features::FORCED_NODE_PURGE,
            Command::ChangeConfig(_) | Command::ChangeMesh(_) => features::MESH_CONFIG,
            Command::ChangeImports(_) => features::REGION_SERVICES,
            Command::ChangeAcl(change) => change.feature_level(),
            Command::ChangeIntention(change) => change.feature_level(),
            Command::CheckAndSet { change, .. } => change.feature_level().max(features::BASELINE),
            Command::Attributed { change, .. } => change.feature_level().max(features::ATTRIBUTION),
            // No `_` here: an older server halts on a command that it does not know, so the compiler must ask for the
            // level of each new one.
            Command::CreateToken(_)
            | Command::UseToken { .. }
            | Command::RegisterNode(_)
            | Command::SetNodeStatus { .. }
            | Command::SetNodeStatusWithReason { .. }
            | Command::SetNodeStatuses { .. }
            | Command::SetNodeEligibility { .. }
            | Command::SetNodeDrain { .. }
            | Command::SetNodeServices { .. }
            | Command::DeregisterJob { .. }
            | Command::LaunchPeriodic { child: None, .. }
            | Command::MarkStable { .. }
            | Command::RestartJob { .. }
            | Command::ScaleJob { .. }
            | Command::ApplyPlan { .. }
            | Command::UpdateAllocs { .. }
            | Command::StopAllocs { .. }
            | Command::UpsertEvals(_)
            | Command::UpdateDeployment { .. }
            | Command::CollectGarbage(_)
            | Command::RestoreCatalog { .. }
            | Command::ChunkedRestore(_)
            | Command::SetAutopilot { .. }
            | Command::SetScheduler { .. }
            | Command::ChangePool(_)
            | Command::ChangeKv(_)
            | Command::ChangeVariable(_)
            | Command::ChangeLock(_)
            | Command::Transaction(_)
            | Command::ChangeVolume { .. }
            | Command::ChangeExternal(_)
            | Command::ChangeNamespace(_)
            | Command::ChangeQuota(_)
            | Command::ChangeCa(_)
            | Command::ChangeSigningKeys(_)
            | Command::ChangeQuery(_)
            | Command::FireEvent(_) => features::BASELINE,
        }
    }
}

/// The cluster's certificate authority. Its private key is sealed under the servers' seal key, so that Raft
/// never stores it in the clear.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateAuthority {
    pub certificate_der: Vec<u8>,
    pub sealed_key: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerRecord {
    pub id: ServerId,
    pub name: String,
    /// The address of its gRPC listener, as other machines reach it.
    pub rpc_address: SocketAddr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    Server,
    Agent,
    /// The servers of a linked cluster.
    Region,
}

/// A join token. Only the digest of its secret is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    pub digest: [u8; 32],
    pub role: Role,
    pub uses_left: u32,
    pub expires_at: Timestamp,
    /// A digest of the last request that used the token. Its response may have been lost, so repeating it costs no
    /// further use.
    pub last_user: Option<[u8; 32]>,
}

impl JoinToken {
    pub fn was_last_used_by(&self, user: Option<[u8; 32]>) -> bool {
        user.is_some() && self.last_user == user
    }
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Server => "server",
            Role::Agent => "agent",
            Role::Region => "region",
        }
    }
}
