//! The replicated commands, which are the only way to change the catalog.
//!
//! A command carries everything that its application needs, including time and ids: applying must be
//! deterministic, so it has neither a clock nor random numbers. `feature_level` is the lowest of the
//! [`crate::features`] levels that understands the command. A server refuses to propose commands above the cluster's
//! level, and halts on a committed command that it does not understand.

mod feature_level;

use crate::acl::AclChange;
use crate::adoption::Adoption;
use crate::chunked_restore::RestoreStep;
use crate::cluster::audit::AuditCheckpoint;
use crate::cluster::ca::{CaChange, CertificateAuthority};
use crate::cluster::membership::{Autopilot, JoinToken, ServerRecord};
use crate::cluster::quota::QuotaChange;
use crate::cluster::region::LinkChange;
use crate::cluster::signing_key::SigningKeyChange;
use crate::discovery::{ExternalChange, QueryChange};
use crate::federation::ImportChange;
use crate::gc::Garbage;
use crate::image::CatalogImage;
use crate::job::history::ScalingEvent;
use crate::job::tag::TagChange;
use crate::mesh::ConfigChange;
use crate::mesh::intention::IntentionChange;
use crate::mesh::settings::MeshChange;
use crate::namespace::NamespaceChange;
use crate::scheduling::deployment::DeploymentUpdate;
use crate::scheduling::eval::{Evaluation, Plan};
use crate::scheduling::settings::{PoolChange, SchedulerSettings};
use crate::store::lock::LockChange;
use crate::store::user_event::UserEvent;
use crate::store::{KvChange, TxnOp, VariableChange};
use crate::volume::csi::VolumeChange;
use crate::volume::host::HostVolumeChange;
use ipnet::IpNet;
use model::alloc::preparation::{PreparationState, Replacement};
use model::{
    Actor, AllocId, AllocUpdate, Drain, Eligibility, Epoch, EvalId, Index, Job, JobId, Node, NodeCheck, NodeId,
    NodeService, NodeStatus, NodeStatusChange, RegistrationChanges, Role, ServerId, Timestamp,
};
use std::collections::BTreeMap;
use std::sync::Arc;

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
    RevokeToken {
        digest: [u8; 32],
    },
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
    /// Registers a node that is down, and takes back those of its lost allocations that run and were not replaced.
    ReturnNode {
        node: Box<Node>,
        running: Vec<AllocId>,
    },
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
    /// Asks a node to prepare an allocation's replacement, or records the result.
    SetPreparation {
        alloc_id: AllocId,
        target: Replacement,
        state: PreparationState,
        error: String,
        evals: Vec<Evaluation>,
    },
    /// Stops these allocations on a user's request; the evaluations replace them.
    StopAllocs {
        alloc_ids: Vec<AllocId>,
        evals: Vec<Evaluation>,
    },
    /// As `DeregisterJob` or `StopAllocs` for the job of the evaluation, but nodes skip every `shutdown_delay`.
    StopWithoutDelay {
        target: StopTarget,
        eval: Evaluation,
    },
    /// Removes a node whatever its status. Its allocations are lost; the evaluations replace them.
    PurgeNode {
        node_id: NodeId,
        evals: Vec<Evaluation>,
    },
    /// Lists a node that was removed as a member that has left.
    RecordLeftNode(crate::LeftNode),
    /// Ends that listing early.
    ForgetLeftNode {
        name: String,
    },
    /// Creates or replaces an address pool.
    SetAddressPool(model::AddressPool),
    DeleteAddressPool {
        name: String,
    },
    SetFeatureLevel {
        level: u32,
    },
    SetNodeEligibility {
        node_id: NodeId,
        eligibility: Eligibility,
        evals: Vec<Evaluation>,
    },
    /// Nodes that are not known any more are skipped.
    SetNodePressure(Vec<(NodeId, model::Pressure)>),
    /// Adds an event to a node. A node that is not known any more is skipped.
    RecordDaemonCrash {
        node_id: NodeId,
        message: String,
    },
    /// Like [`Self::RecordDaemonCrash`].
    RecordRepair {
        node_id: NodeId,
        message: String,
    },
    /// Comes before the first registration of a node of a lost cluster.
    Adopt {
        adoption: Box<Adoption>,
        evals: Vec<Evaluation>,
    },
    /// Starts or changes a node's drain; `None` ends it. A draining node gets no new allocations.
    SetNodeDrain {
        node_id: NodeId,
        drain: Option<Drain>,
        /// The node's eligibility when it no longer drains.
        eligibility: Eligibility,
        /// Stored in [`model::LastDrain`]. If empty, the stored values stay.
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
    /// Carries evaluations of the jobs that use the volume.
    MoveVolume {
        id: model::HostVolumeId,
        step: crate::volume::relocation::MoveStep,
        evals: Vec<Evaluation>,
    },
    ReleaseStickyClaim {
        id: uuid::Uuid,
        evals: Vec<Evaluation>,
    },
    /// Like [`Self::RecordDaemonCrash`].
    RecordBackupProblem {
        node_id: NodeId,
        message: String,
    },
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
        enforce_index: Option<Index>,
    },
    /// A decision of the built-in autoscaler. It changes the count within the job's version, and is refused if the job
    /// has another version by now, or the group another count than the event's `previous_count`.
    Autoscale {
        job_id: JobId,
        version: u64,
        event: ScalingEvent,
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
    /// Changes some of the services and checks that are registered at the node's agent.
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
    SetAuditCheckpoint(AuditCheckpoint),
    /// Changes a namespace, quota, node pool, policy, role, token, intention or link. Refused unless that was last
    /// changed at this index; 0: unless it does not exist yet.
    CheckAndSet {
        since: Index,
        change: Box<Command>,
    },
    /// A command that somebody has requested. The catalog records the author with what it changes.
    Attributed {
        author: std::sync::Arc<Actor>,
        change: Box<Command>,
    },
}

/// What a user asks to stop: a whole job, or one of its allocations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopTarget {
    Job { purge: bool },
    Alloc(AllocId),
}

impl Command {
    /// Makes the command conditional on its object's modify index. `None`: unconditional.
    pub fn with_cas(self, since: Option<Index>) -> Command {
        match since {
            Some(since) => Command::CheckAndSet { since, change: Box::new(self) },
            None => self,
        }
    }

    /// Adds the author, if the catalog records who proposes such a command.
    pub fn attributed_to(self, author: Option<Arc<Actor>>) -> Command {
        match author.filter(|_| self.is_attributable()) {
            Some(author) => Command::Attributed { author, change: Box::new(self) },
            None => self,
        }
    }

    /// The command's author, if it has one, and the command without it.
    pub fn split_author(&self) -> (Option<&Arc<Actor>>, &Command) {
        match self {
            Command::Attributed { author, change } => (Some(author), change),
            command => (None, command),
        }
    }

    fn is_attributable(&self) -> bool {
        matches!(
            self,
            Command::RegisterJob { .. }
                | Command::PlaceJob { .. }
                | Command::DeregisterJob { .. }
                | Command::StopWithoutDelay { .. }
                | Command::DispatchJob { .. }
                | Command::LaunchPeriodic { .. }
                | Command::MarkStable { .. }
                | Command::RestartJob { .. }
                | Command::ScaleJob { .. }
                | Command::TagJobVersion { .. }
                | Command::UpdateDeployment { .. }
                | Command::SetNodeDrain { .. }
                | Command::ChangeVariable(_)
        )
    }
}
