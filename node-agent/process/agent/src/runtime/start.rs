//! Starts an agent: opens its state on this machine, and then starts the data path, the allocations and, last,
//! the session with the servers.

use super::enrollment::Enrollment;
use super::{Agent, AgentError, mode, mode_check, node_span, watchers};
use crate::{lifecycle, preflight, purge};
use agent_addresses::Announcer;
use agent_allocs::cni::Cni;
use agent_allocs::csi::Csi;
use agent_allocs::host_volumes::HostVolumes;
use agent_allocs::task_files::Sources;
use agent_allocs::{AllocContext, Allocs, Cores, LaunchLimiter};
use agent_core::checks::CheckPool;
use agent_core::cluster::client::ServerClient;
use agent_core::cluster::discovery::ServerDiscovery;
use agent_core::cluster::enroll::NodeCredentials;
use agent_core::cluster::session::{self, RegistrationRefused, Session};
use agent_core::cluster::sites::{self, Views};
use agent_core::cluster::tunnels::Tunnels;
use agent_core::cluster::{AllocReports, LinkGaps, SessionStatus, routing};
use agent_core::config::AgentConfig;
use agent_core::datapath::DataPath;
use agent_core::node::data_dir::DataDir;
use agent_core::node::description::NodeDescription;
use agent_core::node::driver_set;
use agent_core::node::kept_settings::KeptSettings;
use agent_core::node::repairs::{Incident, Repairs};
use agent_core::node::store::Store;
use agent_core::util::api_socket::{TaskApi, TaskConnections, TaskSocket};
use agent_core::util::random::{Jitter, random_bits};
use agent_core::util::system::boot_id;
use agent_daemons::ingress::{self, Ingress};
use agent_daemons::service_mesh::{self, ServiceMesh};
use agent_daemons::{resolver, watchdog};
use agent_http::{ApiState, Reloader, Subsystems};
use agent_net::{HostOnly, NetConfig, NetStack, SlotSettings};
use agent_registry::Registry;
use agent_traffic::{Collector, LiveTotals, TrafficTotals};
use agent_volumes::VolumeData;
use daemon::DaemonDir;
use drivers::Launcher;
use futures::future::LocalBoxFuture;
use log_shipper::{LogShipper, NodeLabels};
use model::node::closed_ports::ClosedPorts;
use model::{Generation, Node, NodeId, RoutingSnapshot};
use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tracing::Instrument;
use usertext::one_line;
use vault::VaultClient;

impl Agent {
    /// Starts an agent: checks the machine, joins the cluster if necessary, adopts running tasks, and then keeps a
    /// session with the servers. In compatibility mode, it joins in the background.
    pub fn start(config: AgentConfig, reloader: Option<Reloader>) -> LocalBoxFuture<'static, Result<Self, AgentError>> {
        let span = node_span(&config);
        Box::pin(Self::start_subsystems(config, reloader).instrument(span))
    }

    async fn start_subsystems(config: AgentConfig, reloader: Option<Reloader>) -> Result<Self, AgentError> {
        let requested_mode = config.mode;
        let (mut config, data_path_claim) = mode::resolve(lifecycle::with_join_token(config).await?);
        preflight::check(&config)?;
        if KeptSettings::are_due(&config.data_dir) {
            let kept = KeptSettings::for_ingress(&config);
            kept.save(&config.data_dir)?;
            kept.add_to(&mut config);
        }
        raise_file_limit();
        // The daemons and supervisors inherit this.
        if let Err(error) = cgroups::avoid_oom_killer() {
            tracing::debug!(%error, "failed to lower the agent's OOM score");
        }
        let (crash_reporter, crashes) = daemon::CrashReporter::new();
        let (repairs, incidents) = Repairs::new();
        let local = LocalNode::open(&config, crash_reporter, repairs)?;
        let claim = claim_node(local.id).await;
        let wireguard_key = start_wireguard(&config, &local).await?;
        let (server_names, servers) = watch::channel(config.servers.clone());
        let discovery = ServerDiscovery::following(servers.clone());
        let enrollment = Enrollment { join: config.join(), data_dir: local.data_dir.clone(), id: local.id, servers };
        let credentials = enrollment.at_start(&config).await?;
        let description = Arc::new(NodeDescription::new(&config, local.id, local.store.clone())?);
        if let Some(key) = wireguard_key {
            description.set_wireguard_key(key);
        }
        watchers::limit_tasks(&description.node());
        tracing::info!(id = %local.id, mode = config.mode.as_str(), "starting the agent");
        // `meshctl dev` says itself what is unavailable.
        if !config.is_dev {
            log_unavailable_drivers(&description.node());
        }

        let vault = config.vault.clone().map(VaultClient::new).transpose().map_err(AgentError::VaultTls)?;
        let mut work = JoinSet::new();
        work.spawn(watchers::forward_daemon_logs(config.data_dir.clone()).in_current_span());
        watch_daemons(&config, &local, crashes, &mut work);
        let cluster = ClusterHandles::new(&config, &local, discovery, credentials.clone(), &mut work).await?;
        let tokens = agent_http::AgentTokens::load(&config.acl, &local.store)?;
        let dns_token = tokens.watch_dns_token();
        let data_path = start_data_path(&config, &local, claim.clone(), &cluster, dns_token, &mut work).await?;
        work.spawn(watchers::publish_closed_ports(Arc::clone(&description), local.closed_ports.subscribe()));
        let host_volumes = HostVolumes::start(&config, Arc::clone(&description), &mut work).await;
        VolumeData::hold_interrupted(&host_volumes);
        let csi = Csi::new(local.data_dir.root(), Some(cluster.client.clone()));
        let service_mesh = start_service_mesh(&config, &local, &description, &cluster, &data_path, &mut work);
        let node = description.watch();
        let sources = cluster.sources(&config, vault.clone());
        let (mut context, task_connections) =
            alloc_context(&config, &local, node, &data_path, sources, csi.clone(), service_mesh.clone())?;
        context.volume_holds = host_volumes.holds().clone();
        let port_claims = context.port_claims.subscribe();
        let allocs = Allocs::start(context, local.store.clone()).await?;
        let volume_sources = agent_volumes::Sources {
            host_volumes: host_volumes.clone(),
            allocs: allocs.clone(),
            description: Arc::clone(&description),
            events: local.repairs.clone(),
            node_state: local.store.clone(),
            servers: cluster.client.clone(),
        };
        let volume_data = VolumeData::start(&config, volume_sources, &mut work);
        let registry = start_registry(&config, &local).await?;
        let applied_routing = routing::forward(Arc::clone(&data_path), cluster.effective_tx.subscribe());
        let avoidance_sources = agent_avoidance::Sources {
            node: description.watch(),
            data_dir: config.data_dir.clone(),
            routing: cluster.routing.clone(),
            saved_routing: saved_routing(&config, local.id),
            applied: applied_routing.clone(),
            session: cluster.status.clone(),
            data_path: Arc::clone(&data_path),
            allocs: allocs.clone(),
            registered: registry.watch(),
            port_claims,
            secret: random_bits().map_err(AgentError::Random)? as u64,
        };
        let avoidance = agent_avoidance::start(avoidance_sources, cluster.effective_tx.clone(), &mut work);
        let ingress = start_ingress(&config, &local, &cluster, &data_path, allocs.reports(), &mut work);
        let announcer = start_announcer(&config, &local, &cluster, &data_path, &ingress, &mut work);

        work.spawn(watchers::follow_session(allocs.clone(), cluster.status.clone()));
        work.spawn(watchers::follow_check_timeouts(allocs.reports(), registry.watch(), Arc::clone(&data_path)));
        watchers::spawn_fingerprinters(&description, csi.clone(), vault, config.cloud, &mut work);
        work.spawn(driver_set::collect_images(config.clone()).in_current_span());
        work.spawn(registry.clone().run().in_current_span());
        work.spawn(registry.clone().refresh_hostnames(cluster.client.clone()).in_current_span());

        let api = ApiState::new(Subsystems {
            config: Arc::new(config.clone()),
            server_names,
            has_left: Arc::default(),
            repairs: local.repairs.clone(),
            description: Arc::clone(&description),
            data_path: Arc::clone(&data_path),
            reports: allocs.reports(),
            ingress,
            announcer,
            avoidance,
            servers: cluster.client.clone(),
            authorizer: Arc::new(agent_http::Authorizer::new(
                cluster.client.clone(),
                &config.acl,
                &config.name,
                tokens,
            )),
            session: cluster.status.clone(),
            routing: cluster.routing.clone(),
            allocs: allocs.clone(),
            csi,
            host_volumes,
            volume_data,
            service_mesh,
            data_dir: local.data_dir,
            registry: registry.clone(),
            telemetry: config.telemetry,
            traffic: TrafficTotals::default(),
            unmatched: Default::default(),
            live_traffic: LiveTotals::default(),
            reloader,
        });
        work.spawn(task_connections.serve(agent_http::task_api_router(api.clone())));
        work.spawn(agent_http::serve_registry(api.clone()).in_current_span());
        work.spawn(agent_http::send_audit_reports(api.clone()).in_current_span());
        work.spawn(collector(&api, &cluster.views).run().in_current_span());
        serve_resolver(&config, &api, &mut work);

        let (refusal_tx, refusal) = oneshot::channel();
        let (pressure, measure_pressure) = agent_core::node::pressure::monitor(&config, api.data_dir.allocs());
        work.spawn(measure_pressure.in_current_span());
        let session = SessionStart {
            api: api.clone(),
            pressure,
            incidents,
            cluster,
            applied_routing,
            store: local.store,
            jitter: local.jitter,
            refusal: refusal_tx,
        };
        let claims = (claim, data_path_claim);
        let unserved = Vec::new();
        let mut agent = Self {
            config,
            requested_mode,
            description,
            data_path,
            allocs,
            api,
            refusal,
            work,
            unserved,
            _claims: claims,
        };
        // Scripts that wait for the node to be ready use its ports at once.
        agent.listen().await?;
        agent.work.spawn(session.run(credentials, enrollment).in_current_span());
        Ok(agent)
    }
}

/// Says once why a node without a data path offers fewer drivers than others.
fn log_unavailable_drivers(node: &Node) {
    let is_reduced = node.runs_tasks() && !node.has_data_path();
    if let Some(exec) = node.drivers.get("exec").filter(|exec| is_reduced && !exec.healthy) {
        let available = node.drivers.iter().filter(|(_, status)| status.healthy).map(|(name, _)| name.as_str());
        let available = available.collect::<Vec<_>>().join(",");
        tracing::warn!(reason = exec.description, available, "the drivers exec, java and qemu are unavailable");
    }
}

/// The agent's state on this machine, which an earlier run may have left.
struct LocalNode {
    data_dir: DataDir,
    store: Store,
    id: NodeId,
    jitter: Jitter,
    /// The boot id if the machine was rebooted since the last agent ran.
    rebooted: Option<String>,
    crashes: daemon::CrashReporter,
    repairs: Repairs,
    closed_ports: watch::Sender<ClosedPorts>,
}

impl LocalNode {
    fn open(config: &AgentConfig, crashes: daemon::CrashReporter, repairs: Repairs) -> Result<Self, AgentError> {
        let data_dir = DataDir::open(&config.data_dir)?;
        let store = Store::open_or_rebuild(&data_dir)?;
        let random = random_bits().map_err(AgentError::Random)?;
        let id = store.node_id_or(config.node_id.unwrap_or(NodeId::from_random(random)))?;
        if let Some(configured) = config.node_id.filter(|configured| *configured != id) {
            return Err(AgentError::OtherNodeId { stored: id, configured });
        }
        let data_dir = data_dir.with_alloc_dir(config.alloc_dir.as_deref(), id)?;
        let rebooted = rebooted(&store)?;
        mode_check::check(config.mode, &store, &data_dir)?;
        let jitter = Jitter::seeded((random >> 64) as u64);
        Ok(Self { data_dir, store, id, jitter, rebooted, crashes, repairs, closed_ports: watch::Sender::default() })
    }
}

/// The boot id if the machine was rebooted since the last agent ran. The allocation manager stores it once it has
/// persisted which tasks were lost.
fn rebooted(store: &Store) -> Result<Option<String>, AgentError> {
    let boot_id = boot_id().map_err(AgentError::BootId)?;
    if store.is_new_boot(&boot_id)? {
        return Ok(Some(boot_id));
    }
    store.save_boot_id(&boot_id)?;
    Ok(None)
}

/// Waits for the node's claim, and takes it.
///
/// An agent that was stopped in this process holds the claim until its network thread has ended. That thread may still
/// be creating and pinning maps, and a second one that did the same would fail.
async fn claim_node(id: NodeId) -> Option<Arc<UnixDatagram>> {
    const WAIT_MAX: Duration = Duration::from_secs(60);
    const POLL_INTERVAL: Duration = Duration::from_millis(20);

    let is_held = |claim: &io::Result<_>| matches!(claim, Err(error) if error.kind() == io::ErrorKind::AddrInUse);
    let deadline = tokio::time::Instant::now() + WAIT_MAX;
    let mut claim = purge::claim(id);
    if is_held(&claim) {
        tracing::info!("waiting for the node's previous agent to stop");
    }
    while is_held(&claim) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        claim = purge::claim(id);
    }
    let claim = claim.inspect_err(|error| {
        tracing::warn!(%error, "failed to bind the node's claim socket, which protects a running node from `agent purge -node`");
    });
    claim.ok().map(Arc::new)
}

/// Raises the limit of open files to the maximum. The usual 1024 do not suffice for a node's tasks,
/// logs and connections.
fn raise_file_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "failed to raise the limit of open files");
    }
}

/// How long the start waits for the servers' addresses. Later ones are found while the agent runs.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The same in compatibility mode, where the ports have to answer at once.
const DISCOVERY_TIMEOUT_SHORT: Duration = Duration::from_millis(200);

/// Handles for talking to the servers. The session gets the sending ends of the channels, other subsystems the
/// receiving ends.
struct ClusterHandles {
    discovery: ServerDiscovery,
    /// The servers' addresses, as an earlier run of the agent knew them.
    stored_servers: Vec<SocketAddr>,
    status_tx: watch::Sender<SessionStatus>,
    status: watch::Receiver<SessionStatus>,
    routing_tx: watch::Sender<Option<RoutingSnapshot>>,
    routing: watch::Receiver<Option<RoutingSnapshot>>,
    views: Views,
    /// The routing without the instances that this node avoids. Whatever forwards traffic uses this one.
    effective_tx: watch::Sender<Option<RoutingSnapshot>>,
    effective_views: Views,
    client: ServerClient,
    link_gaps: LinkGaps,
}

impl ClusterHandles {
    async fn new(
        config: &AgentConfig,
        local: &LocalNode,
        mut discovery: ServerDiscovery,
        credentials: Option<NodeCredentials>,
        work: &mut JoinSet<()>,
    ) -> Result<Self, AgentError> {
        let stored_servers = local.store.servers()?;
        let limit = if config.compatibility_mode { DISCOVERY_TIMEOUT_SHORT } else { DISCOVERY_TIMEOUT };
        let servers = session::merge_unique(&discovery.resolve(limit).await, &stored_servers);
        let (status_tx, status) = watch::channel(SessionStatus::at_start(servers));
        let (routing_tx, routing) = watch::channel(None);
        let (views, following) = sites::follow(local.id, routing.clone());
        work.spawn(following);
        let (effective_tx, effective) = watch::channel(None);
        let (effective_views, following) = sites::follow(local.id, effective);
        work.spawn(following);
        let client = ServerClient::unenrolled(status.clone());
        credentials.into_iter().for_each(|credentials| client.set_credentials(credentials));
        let link_gaps = LinkGaps::new(status.clone());
        Ok(Self {
            discovery,
            stored_servers,
            status_tx,
            status,
            routing_tx,
            routing,
            views,
            effective_tx,
            effective_views,
            client,
            link_gaps,
        })
    }

    /// The data sources of templates and artifacts.
    fn sources(&self, config: &AgentConfig, vault: Option<VaultClient>) -> Sources {
        let limits = config.tasks.artifact_limits;
        let default = artifact::Policy::default();
        let policy = artifact::Policy {
            bytes_max: limits.download_bytes.unwrap_or(default.bytes_max),
            unpacked_bytes_max: limits.unpacked_bytes.unwrap_or(default.unpacked_bytes_max),
            files_max: limits.files.unwrap_or(default.files_max),
            time_max: limits.http_timeout.unwrap_or(default.time_max),
            git_time_max: limits.git_timeout.unwrap_or(default.git_time_max),
            s3_time_max: limits.s3_timeout.unwrap_or(default.s3_time_max),
            gcs_time_max: limits.gcs_timeout.unwrap_or(default.gcs_time_max),
            lends_git_keys: limits.lends_git_keys,
            lends_aws_role: limits.lends_aws_role,
            lends_google_account: limits.lends_google_account,
            file_roots: config.tasks.artifact_dirs.clone(),
            proxies: http_client::Proxies::from_env(),
        };
        Sources {
            routing: self.views.regional.clone(),
            cluster: Some(self.client.clone()),
            policy,
            vault,
            template_wait: config.tasks.template_wait,
        }
    }
}

/// Returns the public key, if the node uses WireGuard. A kernel without it is noticed before the node joins.
async fn start_wireguard(config: &AgentConfig, local: &LocalNode) -> Result<Option<String>, AgentError> {
    if !config.data_path.wireguard {
        return Ok(None);
    }
    if !config.mode.has_data_path() || config.uplink.is_none() {
        tracing::warn!("client.wireguard has no effect, because this node is not part of the overlay between nodes");
        return Ok(None);
    }
    Ok(Some(agent_net::create_wireguard_device(local.id, local.data_dir.root()).await?))
}

async fn start_data_path(
    config: &AgentConfig,
    local: &LocalNode,
    claim: Option<Arc<UnixDatagram>>,
    cluster: &ClusterHandles,
    dns_token: watch::Receiver<Option<String>>,
    work: &mut JoinSet<()>,
) -> Result<Arc<dyn DataPath>, AgentError> {
    let (dns_acl_tx, dns_acl) = watch::channel(None);
    let saved_acl = agent_net::SavedDnsAcl::in_data_dir(&config.data_dir);
    work.spawn(agent_net::watch_dns_acl(cluster.client.clone(), dns_token, dns_acl_tx, saved_acl).in_current_span());
    if !config.mode.has_data_path() {
        let directory = resolver::directory(&config.data_dir);
        // The resolver of an earlier agent with a data path would keep the port.
        if let Err(error) = resolver::DAEMON.stop(&directory, None) {
            tracing::warn!(%error, "failed to stop the DNS resolver of an earlier agent");
        }
        return Ok(Arc::new(HostOnly::start(dns_settings(config), &directory, dns_acl, work)?));
    }
    let (intentions_tx, intentions) = watch::channel(None);
    let slots = slot_settings(config, cluster, work);
    let stack = NetStack::start(net_config(config, local, cluster, dns_acl, intentions, slots), claim).await?;
    work.spawn(
        agent_net::watch_intentions(cluster.client.clone(), cluster.routing.clone(), intentions_tx).in_current_span(),
    );
    Ok(Arc::new(stack))
}

/// For the resolver of a node without a data path.
fn dns_settings(config: &AgentConfig) -> resolver::Settings {
    resolver::Settings {
        domain: config.dns.options.domain.clone(),
        datacenter: config.consul_datacenter().to_owned(),
        server: config.address,
        addresses: config.dns.addresses().collect(),
        allocs: Default::default(),
        consul: config.dns.consul_servers.clone(),
        recursion: config.dns.recursion(),
        has_ingress: config.ingress.is_some(),
        ttls: config.dns.ttls(),
    }
}

async fn start_registry(config: &AgentConfig, local: &LocalNode) -> Result<Registry, AgentError> {
    let style = consul_api::Style::of(config.compatibility_mode);
    let registry = Registry::start(local.id, &config.name, config.address, style, local.store.clone())?;
    registry.define(&config.consul)?;
    if let Err(error) = registry.register_agent(config.nomad_api().filter(|_| config.mode.runs_tasks())).await {
        tracing::warn!(error = one_line(&error), "failed to register this node in the service nomad-client");
    }
    Ok(registry)
}

fn start_service_mesh(
    config: &AgentConfig,
    local: &LocalNode,
    description: &NodeDescription,
    cluster: &ClusterHandles,
    data_path: &Arc<dyn DataPath>,
    work: &mut JoinSet<()>,
) -> ServiceMesh {
    if !config.mode.has_data_path() {
        return ServiceMesh::default();
    }
    let dir = daemon_dir(config, local, service_mesh::directory(&config.data_dir));
    let ingress_cgroups =
        config.ingress.as_ref().map(|_| Vec::from_iter(cgroups::daemon_dir(&dir.node, ingress::DAEMON.command)));
    // A saved routing must not replace what the proxy has, because its keys and intentions are not saved.
    let (view_tx, view) = watch::channel(None);
    work.spawn(watchers::relay_after(cluster.routing.clone(), cluster.effective_views.whole.clone(), view_tx));
    let sources = service_mesh::Sources {
        node: description.watch(),
        view,
        servers: cluster.client.clone(),
        data_path: Arc::clone(data_path),
        allocs_dir: local.data_dir.allocs(),
        pin_dir: bpf_loader::mesh_pins(&config.data_path.pin_root, &local.id.to_string()),
        ingress_cgroups: ingress_cgroups.unwrap_or_default(),
    };
    ServiceMesh::start(dir, sources, work)
}

fn start_ingress(
    config: &AgentConfig,
    local: &LocalNode,
    cluster: &ClusterHandles,
    data_path: &Arc<dyn DataPath>,
    allocs: watch::Receiver<AllocReports>,
    work: &mut JoinSet<()>,
) -> Ingress {
    let sources = ingress::RouteSources {
        own: ingress::OwnNode { id: local.id, is_loopback_only: config.address.is_loopback() },
        data_dir: &config.data_dir,
        routing: cluster.effective_views.balanced.clone(),
        routing_to_save: cluster.views.balanced.clone(),
        cluster: &cluster.client,
        link: cluster.status.clone(),
        data_path: Arc::clone(data_path),
        allocs,
    };
    ingress::start(
        daemon_dir(config, local, ingress::directory(&config.data_dir)),
        config.ingress.as_ref(),
        sources,
        work,
    )
}

fn start_announcer(
    config: &AgentConfig,
    local: &LocalNode,
    cluster: &ClusterHandles,
    data_path: &Arc<dyn DataPath>,
    ingress: &Ingress,
    work: &mut JoinSet<()>,
) -> Announcer {
    if !config.mode.has_data_path() {
        return Announcer::default();
    }
    let listeners = config.ingress.iter().flat_map(|options| options.addresses().filter(|at| *at != options.admin));
    let sources = agent_addresses::Sources {
        node_id: local.id,
        name: config.name.clone(),
        address: config.address,
        uplink: config.uplink.clone(),
        data_dir: config.data_dir.clone(),
        routing: cluster.routing.clone(),
        session: cluster.status.clone(),
        data_path: Arc::clone(data_path),
        is_drained: ingress.watch_drain(),
        ingress_listeners: listeners.collect(),
        ingress_problem: ingress.watch_problem(),
        repairs: local.repairs.clone(),
    };
    Announcer::start(sources, work)
}

/// Serves the prepared queries that the resolver forwards to other regions. All other DNS queries work without this.
fn serve_resolver(config: &AgentConfig, api: &ApiState, work: &mut JoinSet<()>) {
    if !config.mode.has_data_path() && config.dns.addresses().next().is_none() {
        return;
    }
    let (acceptor, connections) = TaskApi::new();
    match TaskSocket::open(&resolver::directory(&config.data_dir)) {
        Ok(socket) => {
            work.spawn(acceptor.accept_loop(socket).in_current_span());
            work.spawn(connections.serve(agent_http::prepared_query_router(api.clone())));
        }
        Err(error) => tracing::warn!(
            error = one_line(&error),
            "failed to open the resolver's API socket; prepared queries over DNS will not fail over to other regions"
        ),
    }
}

/// What the session needs besides the node's credentials.
struct SessionStart {
    api: ApiState,
    pressure: watch::Receiver<model::Pressure>,
    incidents: tokio::sync::mpsc::Receiver<Incident>,
    cluster: ClusterHandles,
    applied_routing: watch::Receiver<Generation>,
    store: Store,
    jitter: Jitter,
    refusal: oneshot::Sender<RegistrationRefused>,
}

impl SessionStart {
    /// Completes the enrollment, and keeps the session with the servers. Other nodes send packets to a node with an
    /// uplink as soon as it registers, so its data path has to be ready before.
    async fn run(self, credentials: Option<NodeCredentials>, enrollment: Enrollment) {
        let Self { api, pressure, incidents, mut cluster, applied_routing, store, jitter, refusal } = self;
        let credentials = match credentials {
            Some(credentials) => credentials,
            None => {
                let credentials = enrollment.keep_trying(&cluster.status_tx).await;
                let servers = cluster.discovery.resolve(DISCOVERY_TIMEOUT).await;
                let servers = session::merge_unique(&servers, &cluster.stored_servers);
                cluster.status_tx.send_replace(SessionStatus::at_start(servers));
                cluster.client.set_credentials(credentials.clone());
                credentials
            }
        };
        if api.config.uplink.is_some() && api.data_path.attached().await.is_err() {
            return;
        }
        let node_id = api.description.watch().borrow().id;
        let routes = cluster.routing_tx.subscribe();
        let status = cluster.status_tx.subscribe();
        let path_check =
            agent_core::cluster::path_check::run(Arc::clone(&api.description), routes, status, api.repairs.clone());
        let session = Session {
            saved_routing: saved_routing(&api.config, node_id),
            node: api.description.watch(),
            tunnels: Tunnels::new(credentials.clone(), agent_http::tunnel_router(api.clone())),
            credentials,
            discovery: cluster.discovery,
            stored_servers: cluster.stored_servers,
            store,
            assignments: api.allocs.assignments(),
            reports: api.allocs.reports(),
            services: api.registry.watch(),
            jitter: jitter.fork(1),
            status: cluster.status_tx,
            routing: cluster.routing_tx,
            applied_routing,
            mesh: api.service_mesh.progress(),
            link_gaps: cluster.link_gaps,
            pressure,
            incidents,
        };
        tokio::join!(session.run(refusal), path_check);
    }
}

fn saved_routing(config: &AgentConfig, node_id: NodeId) -> routing::SavedRouting {
    let data_dir = config.data_dir.clone();
    Arc::new(move || ingress::load_routing(&data_dir, node_id))
}

fn collector(api: &ApiState, views: &Views) -> Collector {
    Collector {
        unmatched: api.unmatched.clone(),
        data_dir: api.data_dir.root().to_owned(),
        dns_domain: api.config().dns.options.domain.clone(),
        data_path: Arc::clone(&api.data_path),
        ingress: api.ingress.clone(),
        avoidance: api.avoidance.clone(),
        service_mesh: api.service_mesh.clone(),
        allocs: api.allocs.clone(),
        node: api.description.watch(),
        routing: views.regional.clone(),
        servers: api.servers.clone(),
        session: api.session.clone(),
        totals: api.traffic.clone(),
        live: api.live_traffic.clone(),
    }
}

/// Location and owner of one of the node's daemons.
fn daemon_dir(config: &AgentConfig, local: &LocalNode, directory: PathBuf) -> DaemonDir {
    DaemonDir {
        directory,
        node: local.id.short(),
        program: Some(config.supervisor.clone()),
        crashes: local.crashes.clone(),
    }
}

/// Comes before anything talks to a daemon, because an earlier agent's may hang.
fn watch_daemons(
    config: &AgentConfig,
    local: &LocalNode,
    mut crashes: tokio::sync::mpsc::Receiver<String>,
    work: &mut JoinSet<()>,
) {
    let daemons = [
        ("the DNS resolver", resolver::directory(&config.data_dir)),
        ("the ingress", ingress::directory(&config.data_dir)),
        ("the mesh proxy", service_mesh::directory(&config.data_dir)),
    ];
    for (name, directory) in daemons {
        work.spawn(watchdog::run(name, daemon_dir(config, local, directory), local.repairs.clone()).in_current_span());
    }
    let repairs = local.repairs.clone();
    work.spawn(async move {
        while let Some(description) = crashes.recv().await {
            repairs.record_crash(description);
        }
    });
}

fn slot_settings(config: &AgentConfig, cluster: &ClusterHandles, work: &mut JoinSet<()>) -> SlotSettings {
    let Some(options) = config.ingress.as_ref().filter(|options| !options.slot_ports.is_empty()) else {
        return SlotSettings::default();
    };
    let (sender, overrides) = watch::channel(None);
    work.spawn(ingress::watch_overrides(cluster.client.clone(), sender).in_current_span());
    SlotSettings { ports: options.slot_ports.clone(), clients: options.trusted.clone(), overrides }
}

fn net_config(
    config: &AgentConfig,
    local: &LocalNode,
    cluster: &ClusterHandles,
    dns_acl: agent_net::DnsAclWatch,
    intentions: agent_net::IntentionsWatch,
    slots: SlotSettings,
) -> NetConfig {
    let mut data_path = config.data_path.clone();
    // A node without an uplink has no tunnels, and so no WireGuard device.
    data_path.wireguard &= config.uplink.is_some();
    NetConfig {
        node_id: local.id,
        node_name: config.name.clone(),
        datacenter: config.consul_datacenter().to_owned(),
        address: config.address,
        uplink: config.uplink.clone(),
        follows_uplink: config.follows_uplink,
        data_path,
        dns: config.dns.clone(),
        has_ingress: config.ingress.is_some(),
        slots,
        resolver: daemon_dir(config, local, resolver::directory(&config.data_dir)),
        binds: config
            .nomad_api()
            .into_iter()
            .chain(config.consul_bind)
            .chain(config.consul_https.iter().map(|(address, _)| *address))
            .chain(config.http_options.more_addresses.iter().chain(&config.consul_options.more_addresses).copied())
            .chain(config.ingress.iter().flat_map(|ingress| ingress.addresses()))
            .chain(config.topology.gateway.map(|gateway| SocketAddr::new(config.address, gateway.port)))
            .collect(),
        withheld_ports: config.node.ports.reserved.clone(),
        dns_acl,
        saved_ports: Some(agent_net::SavedPorts::in_data_dir(&config.data_dir)),
        saved_dns_acl: Some(agent_net::SavedDnsAcl::in_data_dir(&config.data_dir)),
        intentions,
        repairs: local.repairs.clone(),
        closed_ports: local.closed_ports.clone(),
        upgraded_dir: KeptSettings::are_due(&config.data_dir).then(|| config.data_dir.clone()),
        link_gaps: Some(cluster.link_gaps.clone()),
        saved_settings: Some(agent_net::SavedSettingsFile::in_data_dir(&config.data_dir)),
    }
}

/// What runners need to act on this node, and the connections that tasks make to its API.
fn alloc_context(
    config: &AgentConfig,
    local: &LocalNode,
    node: watch::Receiver<Arc<Node>>,
    data_path: &Arc<dyn DataPath>,
    sources: Sources,
    csi: Csi,
    service_mesh: ServiceMesh,
) -> Result<(AllocContext, TaskConnections), AgentError> {
    let labels = NodeLabels { id: local.id.to_string(), name: config.name.clone() };
    let (task_api, connections) = TaskApi::new();
    let context = AllocContext {
        node,
        data_dir: local.data_dir.clone(),
        launcher: Launcher::new(&config.supervisor),
        drivers: driver_set::from_config(config),
        cluster_dns: crate::host_dns::publish_to_tasks(config),
        allow_caps: config.allow_caps.clone(),
        data_path: Arc::clone(data_path),
        drain_grace: config.drain_grace,
        kill_timeout_max: config.tasks.kill_timeout_max,
        jitter: local.jitter.clone(),
        checks: CheckPool::start(),
        launches: LaunchLimiter::default(),
        cores: Cores::default(),
        gc: config.tasks.gc,
        disk_limits: config.tasks.disk_limits,
        container_disk_limits: config.tasks.container_disk_limits,
        csi,
        volume_holds: Default::default(),
        port_claims: Default::default(),
        cni: Cni::new(local.data_dir.root(), config.tasks.cni.clone()),
        service_mesh: Arc::new(service_mesh),
        task_api,
        log_shipper: LogShipper::start(&config.log_sinks, &labels, &local.data_dir.allocs())?,
        sources,
        rebooted: local.rebooted.clone(),
    };
    Ok((context, connections))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_agent_waits_for_the_network_thread_of_its_predecessor() {
        let id = NodeId::from_random(u128::from(std::process::id()));
        let predecessor = purge::claim(id).unwrap();
        let mut claiming = std::pin::pin!(claim_node(id));
        assert!(tokio::time::timeout(Duration::from_millis(50), &mut claiming).await.is_err(), "it did not wait");
        drop(predecessor);
        assert!(claiming.await.is_some());
    }
}
