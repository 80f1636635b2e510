//! Wires the subsystems together, and gives the two front ends, the RPC services and the HTTP API, access to them.
//!
//! No subsystem knows [`ServerState`]. Each gets the handles that it needs when it is created here.

use crate::cluster::acl_replication::AclReplication;
use crate::cluster::aws::publish::Publisher;
use crate::cluster::join::JoinGate;
use crate::cluster::membership::Membership;
use crate::cluster::multiregion::MultiregionJobs;
use crate::cluster::regions::Regions;
use crate::config::{NodeApi, ServerConfig};
use crate::leader::Leader;
use crate::leader::ca_rotation::CaRotator;
use catalog::Catalog;
use cluster_state::{Applied, Command};
use http_util::ConnectionLimiter;
use model::ServerId;
use pki::{LiveCredentials, SealKey};
use server_certificates::CertificateManager;
use server_certificates::feed::CertificateFeed;
use server_core::audit_log::AuditLog;
use server_core::auth::Pki;
use server_core::auth::acl::{Callers, Enforcement};
use server_core::auth::workload_identity::{IdentityConfig, WorkloadKeys};
use server_core::clock::{ClockReading, WallClock};
use server_core::data_dir::{DataDir, ServerFile};
use server_core::raft::{ProposeError, ReadUnavailable, Replica};
use server_core::snapshot::SnapshotSaver;
use server_core::state::events::Events;
use server_core::state::watch::Watches;
use server_core::stats::duties::DutyStats;
use server_core::stats::rejections::Rejections;
use server_core::util;
use server_nodes::coordinates::Coordinates;
use server_nodes::routing::{RoutingFeed, RoutingStats};
use server_nodes::routing_lag::RoutingLag;
use server_nodes::sessions::{SessionContext, Sessions};
use server_nodes::tunnels::Tunnels;
use server_nodes::volumes::VolumeManager;
use server_scheduling::autoscaling::Autoscaling;
use server_scheduling::{JobKinds, Scheduler};
use server_storage::pushed_images::PushedImages;
use server_traffic::Traffic;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;

/// The subsystems of a running server.
pub struct ServerState {
    replica: Arc<Replica>,
    pki: Arc<Pki>,
    callers: Arc<Callers>,
    workload_keys: Arc<WorkloadKeys>,
    membership: Arc<Membership>,
    regions: Arc<Regions>,
    multiregion_jobs: Arc<MultiregionJobs>,
    acl_replication: Arc<AclReplication>,
    tunnels: Arc<Tunnels>,
    coordinates: Coordinates,
    volumes: Arc<VolumeManager>,
    scheduler: Arc<Scheduler>,
    ca_rotation: Arc<CaRotator>,
    rejections: Arc<Rejections>,
    duty_stats: Arc<DutyStats>,
    clients: Arc<ConnectionLimiter>,
    join_gate: Arc<JoinGate>,
    clock: Arc<WallClock>,
    sessions: Arc<Sessions>,
    routing: Arc<RoutingFeed>,
    snapshots: Option<Arc<SnapshotSaver>>,
    certificates: Arc<CertificateManager>,
    traffic: Arc<Traffic>,
    autoscaling: Arc<Autoscaling>,
    audit_log: Arc<AuditLog>,
    config: ServerConfig,
    started_at: model::Timestamp,
    stop: watch::Receiver<bool>,
}

/// What a server has loaded from its data directory.
pub(crate) struct ServerIdentity {
    pub data_dir: DataDir,
    pub server: ServerFile,
    pub credentials: LiveCredentials,
    pub seal: SealKey,
}

impl ServerState {
    pub(crate) fn new(
        config: ServerConfig,
        identity: ServerIdentity,
        replica: Replica,
        callers: Callers,
        clients: Arc<ConnectionLimiter>,
        stop: watch::Receiver<bool>,
    ) -> Self {
        let ServerIdentity { data_dir, server, credentials, seal } = identity;

        // The handles that several subsystems share come first, each after those that it needs.
        let replica = Arc::new(replica);
        let clock = Arc::new(WallClock::start());
        let sessions = Arc::<Sessions>::default();
        let duty_stats = Arc::<DutyStats>::default();
        let pki = Arc::new(Pki::new(
            replica.clone(),
            credentials,
            seal.clone(),
            data_dir.clone(),
            config.certificate_validity,
        ));
        let membership = Arc::new(Membership::new(
            replica.clone(),
            pki.clone(),
            clock.clone(),
            data_dir,
            &server,
            config.retry_join.clone(),
        ));
        let join_gate = Arc::new(JoinGate::new(replica.clone(), pki.clone(), membership.clone(), &config));
        let tunnels = Arc::new(Tunnels::new(replica.clone(), sessions.clone(), config.timing.session_grace));
        let saver = |schedule| {
            Arc::new(SnapshotSaver::new(replica.clone(), seal.clone(), schedule, &config.data_dir, duty_stats.clone()))
        };
        let workload_keys = Arc::new(WorkloadKeys::new(replica.clone(), seal.clone(), config.identities.clone()));
        let certificates = CertificateManager::new(
            replica.clone(),
            seal.clone(),
            workload_keys.clone(),
            duty_stats.clone(),
            config.certificates.clone(),
            config.vault.clone(),
        );

        // An empty list enables all schedulers. `ServerConfig::check` has rejected unknown names.
        let kinds = config.enabled_schedulers.as_ref().filter(|names| !names.is_empty());
        let kinds =
            kinds.and_then(|names| JobKinds::parse(names.iter().map(String::as_str)).ok()).unwrap_or(JobKinds::ALL);

        let regions = Arc::new(Regions::new(replica.clone(), pki.clone(), join_gate.clone(), &config));
        Self {
            callers: Arc::new(callers),
            certificates: Arc::new(certificates),
            traffic: Arc::new(Traffic::new(replica.clone())),
            autoscaling: Arc::new(Autoscaling::new(replica.clone())),
            audit_log: Arc::new(AuditLog::new(config.audit.clone(), &config.name, &config.data_dir, &seal)),
            workload_keys,
            acl_replication: Arc::new(AclReplication::new(replica.clone(), regions.clone())),
            multiregion_jobs: Arc::new(MultiregionJobs::new(replica.clone(), regions.clone())),
            regions,
            volumes: Arc::new(VolumeManager::new(replica.clone(), tunnels.clone(), seal.clone())),
            scheduler: Arc::new(
                Scheduler::new(replica.clone(), clock.clone(), config.schedulers, kinds)
                    .with_compatibility_mode(config.compatibility_mode),
            ),
            ca_rotation: Arc::new(CaRotator::new(replica.clone(), pki.clone(), membership.clone(), sessions.clone())),
            snapshots: config.snapshots.clone().map(saver),
            rejections: Arc::default(),
            coordinates: Coordinates::new(tunnels.clone()),
            started_at: server_core::clock::now(),
            clients,
            routing: Arc::default(),
            replica,
            pki,
            membership,
            tunnels,
            duty_stats,
            join_gate,
            clock,
            sessions,
            config,
            stop,
        }
    }

    pub(crate) fn leader_context(&self) -> Leader {
        let secrets = Publisher {
            replica: self.replica.clone(),
            pki: self.pki.clone(),
            workload_keys: self.workload_keys.clone(),
            stats: self.duty_stats.clone(),
            config: self.config.aws.clone(),
        };
        Leader {
            pushed_images: self.pushed_images(),
            tunnels: Arc::clone(self.tunnels()),
            replica: self.replica.clone(),
            clock: self.clock.clone(),
            timing: self.config.timing,
            membership: self.membership.clone(),
            initial_autopilot: self.config.autopilot.clone(),
            scheduler_defaults: self.config.scheduler_defaults.clone(),
            mesh_mtls: self.config.mesh_mtls,
            sessions: self.sessions.clone(),
            scheduler: self.scheduler.clone(),
            volumes: self.volumes.clone(),
            ca_rotation: self.ca_rotation.clone(),
            secrets: Arc::new(secrets),
            acl_replication: self.acl_replication.clone(),
            snapshots: self.snapshots.clone(),
            certificates: self.certificates.clone(),
            traffic: self.traffic.clone(),
            autoscaling: self.autoscaling.clone(),
            callers: self.callers.clone(),
        }
    }

    /// Followers keep the routing too, so that they can resume the agents' sessions after an election.
    pub(crate) async fn follow_routing(self: Arc<Self>) {
        let interval = self.config.timing.routing_check_interval;
        let follow = || self.routing.clone().run(self.replica.clone(), self.sessions.clone(), interval);
        crate::leader::restart_on_exit("routing", follow).await;
    }

    pub(crate) fn session_context(&self) -> SessionContext {
        SessionContext {
            replica: self.replica.clone(),
            sessions: self.sessions.clone(),
            routing: self.routing.clone(),
            rejections: self.rejections.clone(),
            heartbeat_interval: self.config.timing.heartbeat_interval,
        }
    }
}

/// The subsystems.
impl ServerState {
    pub fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    pub fn pki(&self) -> &Arc<Pki> {
        &self.pki
    }

    pub fn callers(&self) -> &Arc<Callers> {
        &self.callers
    }

    /// Which APIs require tokens on this server.
    pub fn acl_enforcement(&self) -> Enforcement {
        self.callers.enforcement(&self.snapshot())
    }

    pub fn workload_keys(&self) -> &Arc<WorkloadKeys> {
        &self.workload_keys
    }

    pub fn membership(&self) -> &Arc<Membership> {
        &self.membership
    }

    pub fn regions(&self) -> &Arc<Regions> {
        &self.regions
    }

    pub(crate) fn multiregion_jobs(&self) -> &Arc<MultiregionJobs> {
        &self.multiregion_jobs
    }

    pub fn acl_replication(&self) -> &AclReplication {
        &self.acl_replication
    }

    pub fn tunnels(&self) -> &Arc<Tunnels> {
        &self.tunnels
    }

    pub fn pushed_images(&self) -> PushedImages {
        PushedImages {
            replica: Arc::clone(self.replica()),
            tunnels: Arc::clone(self.tunnels()),
            seal: self.seal().clone(),
        }
    }

    pub fn coordinates(&self) -> &Coordinates {
        &self.coordinates
    }

    pub fn volumes(&self) -> &Arc<VolumeManager> {
        &self.volumes
    }

    pub fn scheduler(&self) -> &Arc<Scheduler> {
        &self.scheduler
    }

    pub fn ca_rotation(&self) -> &Arc<CaRotator> {
        &self.ca_rotation
    }

    pub fn audit_log(&self) -> &Arc<AuditLog> {
        &self.audit_log
    }

    pub fn traffic(&self) -> &Arc<Traffic> {
        &self.traffic
    }

    pub fn autoscaling(&self) -> &Arc<Autoscaling> {
        &self.autoscaling
    }

    pub fn rejections(&self) -> &Arc<Rejections> {
        &self.rejections
    }

    pub fn duty_stats(&self) -> &Arc<DutyStats> {
        &self.duty_stats
    }

    /// The connections at the HTTP port.
    pub fn clients(&self) -> &Arc<ConnectionLimiter> {
        &self.clients
    }

    pub(crate) fn certificate_feed(&self) -> &CertificateFeed {
        &self.certificates.feed
    }

    pub(crate) fn join_gate(&self) -> &JoinGate {
        &self.join_gate
    }

    /// The nodes that have a session with this server, each with the lag of its data path if it has one.
    pub fn routing_lags(&self) -> std::collections::BTreeMap<model::NodeId, Option<RoutingLag>> {
        self.sessions.routing_lags()
    }

    pub fn routing_stats(&self) -> RoutingStats {
        self.routing.stats()
    }

    /// How far the nodes with a session at this server have come with the catalog's mTLS modes.
    pub fn mesh_rollout(&self, catalog: &Catalog) -> crate::leader::mesh_rollout::RolloutStatus {
        crate::leader::mesh_rollout::status(catalog, &self.sessions)
    }

    pub(crate) fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    pub fn snapshot_saver(&self) -> Option<&Arc<SnapshotSaver>> {
        self.snapshots.as_ref()
    }
}

/// The replicated state, which nearly every handler uses.
impl ServerState {
    /// See [`Replica::snapshot`].
    pub fn snapshot(&self) -> Catalog {
        self.replica.snapshot()
    }

    /// See [`Replica::propose`].
    pub fn propose(&self, command: Command) -> impl Future<Output = Result<Applied, ProposeError>> {
        self.replica.propose(command)
    }

    /// See [`Replica::read_barrier`].
    pub fn read_barrier(&self) -> impl Future<Output = Result<(), ReadUnavailable>> {
        self.replica.read_barrier()
    }

    pub fn is_leader(&self) -> bool {
        self.replica.is_leader()
    }

    pub fn leader(&self) -> Option<ServerId> {
        self.replica.leader()
    }

    pub fn leader_address(&self) -> Option<SocketAddr> {
        self.replica.leader_address()
    }

    pub fn raft(&self) -> &consensus::Raft {
        self.replica.raft()
    }

    pub fn status(&self) -> &watch::Receiver<consensus::Status> {
        self.replica.status()
    }

    pub fn events(&self) -> &Arc<Events> {
        self.replica.events()
    }

    pub fn watches(&self) -> &Arc<Watches> {
        self.replica.watches()
    }

    pub fn peer_address(&self, id: ServerId) -> Option<SocketAddr> {
        self.replica.peers().address(id)
    }
}

/// This server's identity and settings.
impl ServerState {
    pub fn id(&self) -> ServerId {
        self.replica.id()
    }

    pub fn name(&self) -> &str {
        self.membership.name()
    }

    pub fn region(&self) -> &str {
        &self.config.region
    }

    pub fn datacenter(&self) -> &str {
        &self.config.datacenter
    }

    /// The advertised address of the RPC port.
    pub fn rpc_address(&self) -> SocketAddr {
        self.membership.rpc_address()
    }

    pub fn seal(&self) -> &SealKey {
        self.pki.seal()
    }

    pub fn credentials(&self) -> &LiveCredentials {
        self.pki.credentials()
    }

    /// The configuration with which this server was started.
    pub fn config(&self) -> &ServerConfig {
        &self.config
    }

    pub fn started_at(&self) -> model::Timestamp {
        self.started_at
    }

    pub fn identities(&self) -> &IdentityConfig {
        &self.config.identities
    }

    pub fn request_bytes_max(&self) -> usize {
        self.config.request_bytes_max
    }

    /// See [`ServerConfig::compatibility_mode`].
    pub fn compatibility_mode(&self) -> bool {
        self.config.compatibility_mode
    }

    pub fn node_api(&self) -> NodeApi {
        self.config.node_api
    }

    /// Whether nodes may forward requests for keys and sessions.
    pub fn node_keys(&self) -> bool {
        let acl = &self.config.acl;
        // Keys and sessions belong to Consul's API, which follows Nomad's ACL setting unless it has its own.
        let needs_tokens = if acl.consul.is_some() { acl.protects_consul_api() } else { acl.protects_nomad_api() };
        self.config.node_keys.unwrap_or(needs_tokens || self.config.node_api == NodeApi::Everything)
    }

    /// The time for decisions about deadlines.
    pub fn time(&self) -> ClockReading {
        self.clock.read()
    }

    /// Resolves when this server has to stop.
    pub fn stopped(&self) -> impl Future<Output = ()> + use<> {
        util::stopped(self.stop.clone())
    }
}
