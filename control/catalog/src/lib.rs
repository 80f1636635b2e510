//! The catalog: the replicated state of the cluster, changed only by commands.
//!
//! [`Catalog::apply`] is the state machine that every server runs over the same log, so it uses no
//! clock and no randomness and iterates over ordered maps only. The maps are persistent ([`imbl`]):
//! a clone is cheap and is an immutable snapshot. Readers and the scheduler use such snapshots
//! while the next commands are applied.
//!
//! ```text
//!   Raft log ──> apply ──> tables ──derive──> service instances ──> routing() to every agent
//!                            └──> image() <──> from_image() for snapshots
//! ```

mod attribution;
mod cas;
mod cluster;
mod gc;
mod initial_level;
mod jobs;
mod nodes;
mod services;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod watch;

pub use cluster::replication::ReplicationPlan;
pub use services::Declaration;
pub use services::routing::Routing;
pub use store::lock_timers::LockTimers;
pub use watch::changes::{Change, Row};
pub use watch::feed::{Batch, Feed, Lagged};

use imbl::{OrdMap, OrdSet};
use model::csi::Claims;
use model::federation::ImportState;
use model::store::lock::{LockDelay, LockSession};
use model::{
    AllocId, Allocation, Applied, Autopilot, BootstrapRecord, CaState, Command, CsiVolume, Deployment, DeploymentId,
    Envelope, EvalId, EvalStatus, Evaluation, ExternalCheck, ExternalNode, ExternalService, Index, Instance, Intention,
    Job, JobId, JobIndices, JobRecord, JobSource, JoinToken, KvEntry, LinkId, LockSessionId, MeshState, Namespace,
    Node, NodeCheck, NodeId, NodePool, NodeService, NodeStatusChange, PreparedQuery, QueryId, Quota, QuotaUsage,
    Refusal, RegionLink, ScalingEvent, SchedulerSettings, ServerId, ServerRecord, SigningKey, Table, Timestamp,
    UserEvent, Variable,
};
use std::net::IpAddr;
use std::sync::Arc;

/// The cluster's state as of [`Catalog::index`]. Cloning is cheap and gives an immutable snapshot.
#[derive(Clone, Debug)]
pub struct Catalog {
    index: Index,
    feature_level: u32,
    bootstrap_record: Option<Arc<BootstrapRecord>>,
    servers: OrdMap<ServerId, ServerRecord>,
    tokens: OrdMap<[u8; 32], JoinToken>,
    nodes: OrdMap<NodeId, Arc<Node>>,
    jobs: OrdMap<JobId, Arc<JobRecord>>,
    allocs: OrdMap<AllocId, Arc<Allocation>>,
    evals: OrdMap<EvalId, Arc<Evaluation>>,
    deployments: OrdMap<DeploymentId, Arc<Deployment>>,
    vips: OrdMap<String, IpAddr>,
    /// Changing an entry copies the keys of its neighbours, which must therefore be cheap to clone.
    kv: OrdMap<Arc<str>, Arc<KvEntry>>,
    kv_deleted: Index,
    /// By namespace and path.
    variables: OrdMap<(String, String), Arc<Variable>>,
    autopilot: Autopilot,
    scheduler: SchedulerSettings,
    /// Configured pools. Others exist only because nodes name them.
    pools: OrdMap<String, Arc<NodePool>>,
    /// Configured namespaces. `default` exists even if it is not.
    namespaces: OrdMap<String, Arc<Namespace>>,
    quotas: OrdMap<String, Arc<Quota>>,
    /// By source and destination.
    intentions: OrdMap<(String, String), Arc<Intention>>,
    mesh: MeshState,
    /// At most one to each region.
    links: OrdMap<LinkId, Arc<RegionLink>>,
    imports: ImportState,
    revoked_regions: imbl::OrdSet<String>,
    queries: OrdMap<QueryId, Arc<PreparedQuery>>,
    /// The most recent events, by index.
    user_events: OrdMap<Index, Arc<UserEvent>>,
    /// Keyed by [`model::namespace::key()`], like services.
    volumes: OrdMap<String, Arc<CsiVolume>>,
    host_volumes: nodes::host_volumes::HostVolumes,
    /// Keyed by the id that their instances have in place of an allocation id.
    external_services: OrdMap<AllocId, Arc<ExternalService>>,
    external_nodes: OrdMap<String, Arc<ExternalNode>>,
    /// By node and id.
    external_checks: OrdMap<(String, String), Arc<ExternalCheck>>,
    /// Keyed by the id that their instances have in place of an allocation id.
    node_services: OrdMap<AllocId, Arc<NodeService>>,
    /// Node-level checks. Only nodes that have any.
    node_checks: OrdMap<NodeId, Arc<[NodeCheck]>>,
    acl: cluster::acl::AclTables,
    ca: Arc<CaState>,
    /// Newest first.
    signing_keys: Arc<Vec<SigningKey>>,
    pending_restore: Option<snapshot::chunked_restore::RestoreChunks>,
    node_reasons: OrdMap<NodeId, String>,
    audit_checkpoints: OrdMap<model::ServerId, model::cluster::audit::AuditCheckpoint>,
    lock_sessions: OrdMap<LockSessionId, Arc<LockSession>>,
    /// Keys that cannot be locked yet, because their last holder's session has just ended (`lock_delay`).
    lock_delays: OrdMap<String, Arc<LockDelay>>,
    /// The index that last changed each table, in the order of [`Table::ALL`]. Zero if none did.
    tables: [Index; Table::ALL.len()],
    routing_modified: Index,
    /// The index at which the state was last replaced by a snapshot. Not part of the image: it
    /// tells this process's readers to read everything again.
    restored_at: Index,
    // The fields below are derived from the tables above.
    node_index: nodes::index::NodeIndex,
    /// Whether the virtual addresses in use are known to be the lowest of their range, without a gap.
    has_dense_vips: bool,
    allocs_by_job: OrdMap<JobId, OrdSet<AllocId>>,
    allocs_by_node: OrdMap<NodeId, Arc<jobs::allocs::NodeAllocs>>,
    node_services_by_node: OrdMap<NodeId, OrdSet<AllocId>>,
    /// The services of each external node.
    external_by_node: OrdMap<String, OrdSet<AllocId>>,
    /// Resources that the allocations of each namespace count for, whether or not it has a quota.
    usage_by_namespace: OrdMap<String, QuotaUsage>,
    /// The index at which each quota may last have gained headroom: something was released, or the quota or one of its
    /// namespaces changed.
    quotas_freed: OrdMap<String, Index>,
    /// Live allocations with services that want intentions enforced.
    guarded: OrdSet<AllocId>,
    /// The allocations that use each volume, including volumes that are not registered.
    claims: OrdMap<String, Arc<Claims>>,
    evals_by_job: OrdMap<JobId, OrdSet<EvalId>>,
    /// The keys that each session holds.
    keys_by_session: OrdMap<LockSessionId, OrdSet<String>>,
    deployments_by_job: OrdMap<JobId, OrdSet<DeploymentId>>,
    /// Jobs created from a periodic or parameterized job.
    children: OrdMap<JobId, OrdSet<JobId>>,
    periodic: OrdSet<JobId>,
    /// Running jobs with sidecars or gateways.
    connect_jobs: OrdSet<JobId>,
    /// No `Arc<[Instance]>`: equal pointers would not spare comparing the instances, see `changes::diff_rows`.
    instances: OrdMap<AllocId, Arc<Vec<Instance>>>,
    by_service: OrdMap<String, ServiceRow>,
    /// Where the history in `by_service` begins. A service that is missing there last changed at
    /// this index or earlier.
    by_service_since: Index,
    health_indexes: watch::health_indexes::HealthIndexes,
    removal_indexes: watch::removal_indexes::RemovalIndexes,
}

/// The allocations that have instances of a service, and the index at which any of those instances
/// last changed.
#[derive(Clone, Debug, Default)]
struct ServiceRow {
    allocs: OrdSet<AllocId>,
    modified: Index,
}

/// The log index and the time at which a command is applied.
#[derive(Clone, Copy, Debug)]
struct ApplyContext {
    index: Index,
    time: Timestamp,
}

impl Default for Catalog {
    fn default() -> Self {
        Self {
            index: Index::default(),
            feature_level: model::features::INITIAL,
            bootstrap_record: None,
            servers: OrdMap::new(),
            tokens: OrdMap::new(),
            nodes: OrdMap::new(),
            jobs: OrdMap::new(),
            allocs: OrdMap::new(),
            evals: OrdMap::new(),
            deployments: OrdMap::new(),
            vips: OrdMap::new(),
            kv: OrdMap::new(),
            kv_deleted: Index::default(),
            variables: OrdMap::new(),
            autopilot: Autopilot::default(),
            scheduler: SchedulerSettings::default(),
            pools: OrdMap::new(),
            namespaces: OrdMap::new(),
            quotas: OrdMap::new(),
            intentions: OrdMap::new(),
            mesh: MeshState::default(),
            links: OrdMap::new(),
            imports: ImportState::default(),
            revoked_regions: imbl::OrdSet::new(),
            queries: OrdMap::new(),
            user_events: OrdMap::new(),
            usage_by_namespace: OrdMap::new(),
            quotas_freed: OrdMap::new(),
            volumes: OrdMap::new(),
            host_volumes: nodes::host_volumes::HostVolumes::default(),
            external_services: OrdMap::new(),
            external_nodes: OrdMap::new(),
            external_checks: OrdMap::new(),
            node_services: OrdMap::new(),
            node_checks: OrdMap::new(),
            acl: cluster::acl::AclTables::default(),
            ca: Arc::default(),
            signing_keys: Arc::default(),
            pending_restore: None,
            node_reasons: OrdMap::new(),
            audit_checkpoints: OrdMap::new(),
            lock_sessions: OrdMap::new(),
            lock_delays: OrdMap::new(),
            tables: Default::default(),
            routing_modified: Index::default(),
            restored_at: Index::default(),
            node_index: nodes::index::NodeIndex::default(),
            has_dense_vips: false,
            allocs_by_job: OrdMap::new(),
            allocs_by_node: OrdMap::new(),
            node_services_by_node: OrdMap::new(),
            external_by_node: OrdMap::new(),
            guarded: OrdSet::new(),
            claims: OrdMap::new(),
            evals_by_job: OrdMap::new(),
            keys_by_session: OrdMap::new(),
            deployments_by_job: OrdMap::new(),
            children: OrdMap::new(),
            periodic: OrdSet::new(),
            connect_jobs: OrdSet::new(),
            instances: OrdMap::new(),
            by_service: OrdMap::new(),
            by_service_since: Index::default(),
            health_indexes: watch::health_indexes::HealthIndexes::default(),
            removal_indexes: watch::removal_indexes::RemovalIndexes::default(),
        }
    }
}

impl Catalog {
    /// Applies the command at `index` of the log. If the command is refused, only [`Catalog::index`] changes.
    pub fn apply(&mut self, index: Index, envelope: &Envelope) -> Result<Applied, Refusal> {
        let (next, outcome) = self.applied(index, envelope);
        *self = next;
        outcome
    }

    /// The state after the command at `index` of the log, and the command's outcome. If the command
    /// is refused, only [`Catalog::index`] differs.
    pub fn applied(&self, index: Index, envelope: &Envelope) -> (Catalog, Result<Applied, Refusal>) {
        let mut next = self.clone();
        if index <= self.index {
            return (next, Err(Refusal::OldIndex { applied: self.index }));
        }
        next.index = index;
        let outcome = match envelope.feature_level {
            needed if needed > self.feature_level => {
                Err(Refusal::FeatureLevelTooLow { cluster: self.feature_level, needed })
            }
            _ => next.dispatch(ApplyContext { index, time: envelope.proposed_at }, &envelope.command),
        };
        match outcome {
            Ok(applied) => {
                next.record_author(self, envelope);
                (next, Ok(Applied { index, ..applied }))
            }
            // The command may have been refused halfway.
            Err(refusal) => (Catalog { index, ..self.clone() }, Err(refusal)),
        }
    }

    /// The result has no index yet.
    fn dispatch(&mut self, at: ApplyContext, command: &Command) -> Result<Applied, Refusal> {
        let without = |dropped| Applied { dropped, ..Applied::default() };
        if self.bootstrap_record.is_none() && !matches!(command, Command::Bootstrap { .. }) {
            return Err(Refusal::NotBootstrapped);
        }
        match command {
            Command::Bootstrap { authority, alloc_range, vip_range } => {
                self.bootstrap(at, authority, *alloc_range, *vip_range)?
            }
            Command::UpsertServer(server) => self.upsert_server(at, server)?,
            Command::RemoveServer { id } => self.remove_server(at, *id)?,
            Command::CreateToken(token) => self.create_token(at, token)?,
            Command::UseToken { digest, role, name, user } => self.use_token(at, digest, *role, name, *user)?,
            Command::SetFeatureLevel { level } => self.set_feature_level(at, *level)?,
            Command::RegisterNode(node) => self.register_node(at, node)?,
            Command::SetNodeStatus { node_id, epoch, status, evals } => {
                self.set_node_status(at, *node_id, *epoch, *status, "")?;
                self.upsert_evals(at, evals);
            }
            Command::SetNodeStatusWithReason { node_id, epoch, status, reason, evals } => {
                self.set_node_status(at, *node_id, *epoch, *status, reason)?;
                self.upsert_evals(at, evals);
            }
            Command::SetNodeStatuses { changes, evals } => {
                for NodeStatusChange { id, epoch, status, reason } in changes {
                    // A refused change has no effect: the node has a newer epoch.
                    let _ = self.set_node_status(at, *id, *epoch, *status, reason);
                }
                self.upsert_evals(at, evals);
            }
            Command::ChangeKv(change) => self.change_kv(at, change)?,
            Command::Transaction(steps) => {
                return Ok(Applied { results: self.apply_transaction(at, steps)?, ..Applied::default() });
            }
            Command::FireEvent(event) => self.fire_event(at, event)?,
            Command::SetAuditCheckpoint(checkpoint) => self.set_audit_checkpoint(*checkpoint)?,
            Command::ChangeQuery(change) => self.change_query(at, change)?,
            Command::ChangeVariable(change) => self.change_variable(at, change)?,
            Command::SetAutopilot { autopilot, cas } => self.set_autopilot(at, autopilot, *cas)?,
            Command::SetScheduler { settings, cas } => self.set_scheduler(at, settings, *cas)?,
            Command::ChangeLock(change) => self.change_lock(at, change)?,
            Command::ChangePool(change) => self.change_pool(at, change)?,
            Command::ChangeVolume { change, evals } => {
                self.change_volume(at, change)?;
                self.upsert_evals(at, evals);
            }
            Command::ChangeHostVolume(change) => self.change_host_volume(at, change)?,
            Command::TagJobVersion { job_id, change } => self.tag_version(at, job_id, change)?,
            Command::DeleteEvals { ids, unblock } => self.delete_evals(at, ids, unblock)?,
            Command::ChangeExternal(change) => self.change_external(at, change)?,
            Command::SetNodeServices { node_id, epoch, services, checks } => {
                self.set_node_services(at, *node_id, *epoch, services, checks)?
            }
            Command::ChangeNodeServices { node_id, epoch, changes } => {
                self.change_node_services(at, *node_id, *epoch, changes)?
            }
            Command::ChangeAcl(change) => self.change_acl(at, change)?,
            Command::ChangeNamespace(change) => self.change_namespace(at, change)?,
            Command::ChangeQuota(change) => self.change_quota(at, change)?,
            Command::ChangeIntention(change) => self.change_intention(at, change)?,
            Command::ChangeConfig(change) => self.change_config(at, change)?,
            Command::ChangeMesh(change) => self.change_mesh(at, change)?,
            Command::ChangeLink(change) => {
                self.change_link(at, change)?;
                self.on_links_changed(at);
            }
            Command::ChangeImports(change) => self.change_imports(at, change)?,
            Command::Attributed { change, .. } => return self.dispatch(at, change),
            Command::CheckAndSet { since, change } => {
                self.check_unchanged(*since, change)?;
                return self.dispatch(at, change);
            }
            Command::ChangeCa(change) => self.change_ca(at, change)?,
            Command::ChunkedRestore(change) => self.apply_restore_step(change)?,
            Command::ChangeSigningKeys(change) => self.change_signing_keys(at, change)?,
            Command::RegisterJob { job, eval, enforce_index } => {
                self.check_job_index(&job.id, *enforce_index)?;
                self.admit_job(job)?;
                self.register_job(at, job, eval)?;
            }
            Command::PlaceJob { job, eval, enforce_index, plan } => {
                return self.place_job(at, job, eval, *enforce_index, plan).map(without);
            }
            Command::DeregisterJob { job_id, purge, eval } => self.deregister_job(at, job_id, *purge, eval)?,
            Command::ApplyPlan { plan, follow_up } => {
                return self.apply_plan(at, plan, follow_up.as_ref()).map(without);
            }
            Command::UpdateAllocs { node_id, epoch, updates, evals } => {
                let dropped = self.update_allocs(at, *node_id, *epoch, updates)?;
                self.upsert_evals(at, evals);
                return Ok(without(dropped));
            }
            Command::RestoreCatalog { image, evals } => self.restore(at, image, evals)?,
            Command::UpsertEvals(evals) => self.upsert_evals(at, evals),
            Command::DispatchJob { child, eval } => self.dispatch_job(at, child, eval)?,
            Command::LaunchPeriodic { parent, launch, child, eval } => {
                self.launch_periodic(at, parent, *launch, child.as_deref(), eval)?
            }
            Command::MarkStable { job_id, version, stable } => self.mark_version(at, job_id, *version, *stable)?,
            Command::RestartJob { job_id, eval } => self.restart_job(at, job_id, eval)?,
            Command::ScaleJob { job_id, event, eval } => self.scale_job(at, job_id, event, eval)?,
            Command::SetTakeover { job_id, shares, eval } => self.set_takeover(at, job_id, shares, eval)?,
            Command::CollectGarbage(garbage) => self.collect_garbage(at, garbage),
            Command::StopWithoutDelay { target, eval } => self.stop_without_delay(at, *target, eval)?,
            Command::PurgeNode { node_id, evals } => {
                self.purge_node(at, *node_id)?;
                self.upsert_evals(at, evals);
            }
            Command::StopAllocs { alloc_ids, evals } => {
                alloc_ids.iter().for_each(|id| self.stop_for_user(at, *id));
                self.upsert_evals(at, evals);
            }
            Command::SetNodeEligibility { node_id, eligibility, evals } => {
                self.set_node_eligibility(at, *node_id, *eligibility)?;
                self.upsert_evals(at, evals);
            }
            Command::SetNodeDrain { node_id, drain, eligibility, meta, evals } => {
                self.set_node_drain(at, *node_id, *drain, *eligibility, meta)?;
                self.upsert_evals(at, evals);
            }
            Command::UpdateDeployment { update, eval } => self.update_deployment(at, update, eval)?,
        }
        Ok(Applied::default())
    }

    /// The index of the last applied log entry.
    pub fn index(&self) -> Index {
        self.index
    }

    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// The first certificate authority and the address ranges; `None` before the cluster is bootstrapped.
    pub fn bootstrap_record(&self) -> Option<&BootstrapRecord> {
        self.bootstrap_record.as_deref()
    }

    pub fn server(&self, id: ServerId) -> Option<&ServerRecord> {
        self.servers.get(&id)
    }

    pub fn servers(&self) -> impl Iterator<Item = &ServerRecord> {
        self.servers.values()
    }

    pub fn token(&self, digest: &[u8; 32]) -> Option<&JoinToken> {
        self.tokens.get(digest)
    }

    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&id)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    /// All nodes except those that are down and whose name another node has taken over. For callers
    /// that identify nodes by name.
    pub fn named_nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes().filter(|node| self.node_index.named(&node.name).is_none_or(|id| id == node.id))
    }

    pub fn node_named(&self, name: &str) -> Option<&Arc<Node>> {
        match self.node_index.named(name) {
            Some(id) => self.node(id),
            None => self.nodes().find(|node| node.name == name),
        }
    }

    /// The newest version of the job, stopped or not.
    pub fn job(&self, id: &JobId) -> Option<&Arc<Job>> {
        self.jobs.get(id).map(|stored| stored.newest())
    }

    /// The newest version of every job.
    pub fn jobs(&self) -> impl Iterator<Item = &Arc<Job>> {
        self.jobs.values().map(|stored| stored.newest())
    }

    /// The versions that are kept, newest first.
    pub fn job_versions(&self, id: &JobId) -> &[Arc<Job>] {
        self.jobs.get(id).map_or(&[], |stored| &stored.versions)
    }

    /// What a version of the job was submitted as, if that is known.
    pub fn job_source(&self, id: &JobId, version: u64) -> Option<&Arc<JobSource>> {
        self.jobs.get(id)?.sources.get(&version)
    }

    /// Scaling events of the job's groups, newest first.
    pub fn scaling_events(&self, id: &JobId) -> &[ScalingEvent] {
        self.jobs.get(id).map_or(&[], |stored| &stored.scaling_events)
    }

    /// The existing jobs created from a periodic or parameterized job.
    pub fn children(&self, id: &JobId) -> impl Iterator<Item = &Arc<Job>> {
        self.children.get(id).into_iter().flatten().filter_map(|id| self.job(id))
    }

    /// Every periodic job that is not stopped, with the latest scheduled time it was launched for.
    pub fn periodic_jobs(&self) -> impl Iterator<Item = (&Arc<Job>, Timestamp)> {
        let stored = self.periodic.iter().filter_map(|id| self.jobs.get(id));
        stored.map(|stored| (stored.newest(), stored.last_launch)).filter(|(job, _)| !job.stopped)
    }

    /// Whether nothing of the job runs or may still run.
    pub fn is_finished(&self, job: &Job) -> bool {
        let open = |eval: &Arc<Evaluation>| matches!(eval.status, EvalStatus::Pending | EvalStatus::Blocked);
        let is_active_template = job.is_template() && !job.stopped;
        !is_active_template
            && !self.allocs_of_job(&job.id).any(|alloc| alloc.is_live())
            && !self.evals_of_job(&job.id).any(open)
    }

    pub fn job_indices(&self, id: &JobId) -> Option<JobIndices> {
        self.jobs.get(id).map(|stored| stored.indices())
    }

    pub fn alloc(&self, id: AllocId) -> Option<&Arc<Allocation>> {
        self.allocs.get(&id)
    }

    pub fn allocs(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.allocs.values()
    }

    pub fn allocs_of_job(&self, id: &JobId) -> impl Iterator<Item = &Arc<Allocation>> {
        self.allocs_by_job.get(id).into_iter().flatten().filter_map(|id| self.allocs.get(id))
    }

    pub fn allocs_of_node(&self, id: NodeId) -> impl Iterator<Item = &Arc<Allocation>> {
        let ids = self.allocs_by_node.get(&id).into_iter().flat_map(|on_node| &on_node.ids);
        ids.filter_map(|id| self.allocs.get(id))
    }

    pub fn eval(&self, id: EvalId) -> Option<&Arc<Evaluation>> {
        self.evals.get(&id)
    }

    pub fn evals(&self) -> impl Iterator<Item = &Arc<Evaluation>> {
        self.evals.values()
    }

    pub fn evals_of_job(&self, id: &JobId) -> impl Iterator<Item = &Arc<Evaluation>> {
        self.evals_by_job.get(id).into_iter().flatten().filter_map(|id| self.evals.get(id))
    }

    pub fn deployment(&self, id: DeploymentId) -> Option<&Arc<Deployment>> {
        self.deployments.get(&id)
    }

    pub fn deployments(&self) -> impl Iterator<Item = &Arc<Deployment>> {
        self.deployments.values()
    }

    pub fn deployments_of_job(&self, id: &JobId) -> impl Iterator<Item = &Arc<Deployment>> {
        self.deployments_by_job.get(id).into_iter().flatten().filter_map(|id| self.deployments.get(id))
    }

    /// The newest deployment of the job, whatever its status.
    pub fn latest_deployment(&self, id: &JobId) -> Option<&Arc<Deployment>> {
        self.deployments_of_job(id).max_by_key(|deployment| (deployment.created_at_index, deployment.id))
    }

    /// The log index that last changed the table; zero if none did.
    pub fn table_index(&self, table: Table) -> Index {
        self.tables[table as usize]
    }

    /// The tables that changed since `older`.
    pub fn tables_since<'a>(&'a self, older: &'a Catalog) -> impl Iterator<Item = Table> + 'a {
        Table::ALL.into_iter().filter(|table| self.table_index(*table) != older.table_index(*table))
    }

    fn touch(&mut self, table: Table, at: ApplyContext) {
        self.tables[table as usize] = at.index;
    }
}
