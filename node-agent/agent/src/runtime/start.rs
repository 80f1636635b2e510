//! Starts an agent: opens its state on this machine, and then starts the data path, the allocations and, last,
//! the session with the servers.

use super::{Agent, AgentError, node_span, watchers};
use crate::allocs::cni::Cni;
use crate::allocs::csi::Csi;
use crate::allocs::task_files::Sources;
use crate::allocs::{AllocContext, Allocs, Cores, LaunchLimiter};
use crate::checks::CheckPool;
use crate::cluster::client::ServerClient;
use crate::cluster::discovery::ServerDiscovery;
use crate::cluster::enroll::{self, NodeCredentials};
use crate::cluster::session::{self, RegistrationRefused, Session};
use crate::cluster::tunnels::Tunnels;
use crate::cluster::{AllocReports, SessionStatus, routing};
use crate::config::AgentConfig;
use crate::daemons::ingress::{self, Ingress};
use crate::daemons::resolver;
use crate::daemons::service_mesh::{self, ServiceMesh};
use crate::datapath::DataPath;
use crate::http::{self, ApiState, Reloader};
use crate::net::{self, NetConfig, NetStack};
use crate::node::data_dir::DataDir;
use crate::node::description::NodeDescription;
use crate::node::driver_set;
use crate::node::store::Store;
use crate::registry::Registry;
use crate::util::api_socket::{TaskApi, TaskConnections, TaskSocket};
use crate::util::random::{Jitter, random_bits};
use crate::util::system::boot_id;
use crate::{preflight, purge};
use bpf_loader::one_line;
use drivers::Launcher;
use drivers::daemon::DaemonDir;
use model::{Node, NodeId, RoutingSnapshot};
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tracing::Instrument;
use vault::VaultClient;

impl Agent {
    /// Starts an agent: checks the machine, joins the cluster if necessary, adopts running tasks, and then keeps a
    /// session with the servers.
    pub async fn start(config: AgentConfig, reloader: Option<Reloader>) -> Result<Self, AgentError> {
        let span = node_span(&config);
        Self::start_subsystems(config, reloader).instrument(span).await
    }

    async fn start_subsystems(config: AgentConfig, reloader: Option<Reloader>) -> Result<Self, AgentError> {
        preflight::check(&config)?;
        raise_file_limit();
        let local = LocalNode::open(&config)?;
        let claim = claim_node(local.id);
        let credentials = enroll::enroll(&config.join(), &local.data_dir, local.id).await?;
        let description = Arc::new(NodeDescription::new(&config, local.id, local.store.clone())?);
        watchers::limit_tasks(&description.node());
        tracing::info!(id = %local.id, "starting the agent");

        let vault = config.vault.clone().map(VaultClient::new).transpose().map_err(AgentError::VaultTls)?;
        let cluster = ClusterHandles::new(&config, &local.store, credentials).await?;
        let mut work = JoinSet::new();
        let data_path = start_data_path(&config, local.id, claim.clone(), &cluster, &mut work).await?;
        let csi = Csi::new(local.data_dir.root(), Some(cluster.client.clone()));
        let mesh_dir = daemon_dir(&config, local.id, service_mesh::directory(&config.data_dir));
        let service_mesh = ServiceMesh::start(mesh_dir, &cluster.client, &cluster.routing, &mut work);
        let (node, sources) = (description.watch(), cluster.sources(&config, vault.clone()));
        let (context, task_connections) =
            alloc_context(&config, &local, node, &data_path, sources, csi.clone(), service_mesh.clone());
        let allocs = Allocs::start(context, local.store.clone()).await?;
        let registry = start_registry(&config, &local).await?;
        let ingress = start_ingress(&config, local.id, &cluster, &data_path, allocs.reports(), &mut work);

        work.spawn(watchers::follow_session(allocs.clone(), cluster.status.clone()));
        watchers::spawn_fingerprinters(&description, csi.clone(), vault, config.cloud, &mut work);
        work.spawn(registry.clone().run().in_current_span());
        work.spawn(registry.clone().refresh_hostnames(cluster.client.clone()).in_current_span());

        let api = ApiState {
            description: Arc::clone(&description),
            data_path: Arc::clone(&data_path),
            reports: allocs.reports(),
            ingress,
            servers: cluster.client.clone(),
            authorizer: Arc::new(http::Authorizer::new(cluster.client.clone(), config.acl)),
            session: cluster.status.clone(),
            routing: cluster.routing.clone(),
            allocs: allocs.clone(),
            csi,
            service_mesh,
            data_dir: local.data_dir,
            registry: registry.clone(),
            telemetry: config.telemetry,
            reloader,
            readers: Arc::new(Semaphore::new(http::READERS_MAX)),
        };
        work.spawn(task_connections.serve(http::task_api_router(api.clone())));
        serve_resolver(&config, &api, &mut work);

        let session = Session {
            node: description.watch(),
            tunnels: Tunnels::new(cluster.credentials.clone(), http::tunnel_router(api.clone())),
            credentials: cluster.credentials,
            discovery: cluster.discovery,
            stored_servers: cluster.stored_servers,
            store: local.store,
            assignments: allocs.assignments(),
            reports: allocs.reports(),
            services: registry.watch(),
            jitter: local.jitter.fork(1),
            status: cluster.status_tx,
            routing: cluster.routing_tx,
        };
        let (refusal_tx, refusal) = oneshot::channel();
        work.spawn(run_session(session, Arc::clone(&data_path), config.uplink.is_some(), refusal_tx).in_current_span());
        Ok(Self { config, description, data_path, allocs, api, refusal, work, _claim: claim })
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
}

impl LocalNode {
    fn open(config: &AgentConfig) -> Result<Self, AgentError> {
        let data_dir = DataDir::open(&config.data_dir)?;
        let store = Store::open(&data_dir.state_file())?;
        let random = random_bits().map_err(AgentError::Random)?;
        let (id, rebooted) = (store.node_id(random)?, rebooted(&store)?);
        Ok(Self { data_dir, store, id, jitter: Jitter::seeded((random >> 64) as u64), rebooted })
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

fn claim_node(id: NodeId) -> Option<Arc<UnixDatagram>> {
    let claim = purge::claim(id).inspect_err(|error| {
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

/// Handles for talking to the servers. The session gets the sending ends of the channels, other subsystems the
/// receiving ends.
struct ClusterHandles {
    credentials: NodeCredentials,
    discovery: ServerDiscovery,
    /// The servers' addresses, as an earlier run of the agent knew them.
    stored_servers: Vec<SocketAddr>,
    status_tx: watch::Sender<SessionStatus>,
    status: watch::Receiver<SessionStatus>,
    routing_tx: watch::Sender<Option<RoutingSnapshot>>,
    routing: watch::Receiver<Option<RoutingSnapshot>>,
    client: ServerClient,
}

impl ClusterHandles {
    async fn new(config: &AgentConfig, store: &Store, credentials: NodeCredentials) -> Result<Self, AgentError> {
        let stored_servers = store.servers()?;
        let mut discovery = ServerDiscovery::new(config.servers.clone());
        let servers = session::merge_unique(&discovery.resolve(DISCOVERY_TIMEOUT).await, &stored_servers);
        let (status_tx, status) = watch::channel(SessionStatus { servers, ..SessionStatus::default() });
        let (routing_tx, routing) = watch::channel(None);
        let cluster = ServerClient::new(credentials.clone(), status.clone());
        Ok(Self { credentials, discovery, stored_servers, status_tx, status, routing_tx, routing, client: cluster })
    }

    /// The data sources of templates and artifacts.
    fn sources(&self, config: &AgentConfig, vault: Option<VaultClient>) -> Sources {
        let policy = artifact::Policy {
            file_roots: config.artifact_dirs.clone(),
            proxies: http_client::Proxies::from_env(),
            ..artifact::Policy::default()
        };
        Sources { routing: self.routing.clone(), cluster: Some(self.client.clone()), policy, vault }
    }
}

async fn start_data_path(
    config: &AgentConfig,
    id: NodeId,
    claim: Option<Arc<UnixDatagram>>,
    cluster: &ClusterHandles,
    work: &mut JoinSet<()>,
) -> Result<Arc<dyn DataPath>, AgentError> {
    let (dns_acl_tx, dns_acl) = watch::channel(None);
    let (intentions_tx, intentions) = watch::channel(None);
    let stack = NetStack::start(net_config(config, id, dns_acl, intentions), claim).await?;
    work.spawn(net::watch_dns_acl(cluster.client.clone(), dns_acl_tx).in_current_span());
    work.spawn(net::watch_intentions(cluster.client.clone(), cluster.routing.clone(), intentions_tx).in_current_span());
    Ok(Arc::new(stack))
}

async fn start_registry(config: &AgentConfig, local: &LocalNode) -> Result<Registry, AgentError> {
    let registry = Registry::start(local.id, &config.name, config.address, local.store.clone())?;
    if let Err(error) = registry.register_agent(config.http_bind).await {
        tracing::warn!(error = one_line(&error), "failed to register this node in the service nomad-client");
    }
    Ok(registry)
}

fn start_ingress(
    config: &AgentConfig,
    id: NodeId,
    cluster: &ClusterHandles,
    data_path: &Arc<dyn DataPath>,
    allocs: watch::Receiver<AllocReports>,
    work: &mut JoinSet<()>,
) -> Ingress {
    let sources = ingress::RouteSources {
        own: ingress::OwnNode { id, is_loopback_only: config.address.is_loopback() },
        data_dir: &config.data_dir,
        routing: cluster.routing.clone(),
        cluster: &cluster.client,
        link: cluster.status.clone(),
        data_path: Arc::clone(data_path),
        allocs,
    };
    ingress::start(daemon_dir(config, id, ingress::directory(&config.data_dir)), config.ingress.as_ref(), sources, work)
}

/// Serves the prepared queries that the resolver forwards to other regions. All other DNS queries work without this.
fn serve_resolver(config: &AgentConfig, api: &ApiState, work: &mut JoinSet<()>) {
    let (acceptor, connections) = TaskApi::new();
    match TaskSocket::open(&resolver::directory(&config.data_dir)) {
        Ok(socket) => {
            work.spawn(acceptor.accept_loop(socket).in_current_span());
            work.spawn(connections.serve(http::prepared_query_router(api.clone())));
        }
        Err(error) => tracing::warn!(
            error = one_line(&error),
            "failed to open the resolver's API socket; prepared queries over DNS will not fail over to other regions"
        ),
    }
}

/// Keeps the session with the servers. Other nodes send packets to a node with an uplink as soon as it
/// registers, so its data path has to be ready before.
async fn run_session(
    session: Session,
    data_path: Arc<dyn DataPath>,
    has_uplink: bool,
    refusal: oneshot::Sender<RegistrationRefused>,
) {
    if !has_uplink || data_path.attached().await.is_ok() {
        routing::forward(data_path, session.routing.subscribe());
        session.run(refusal).await;
    }
}

/// Location and owner of one of the node's daemons.
fn daemon_dir(config: &AgentConfig, node_id: NodeId, directory: PathBuf) -> DaemonDir {
    DaemonDir { directory, node: node_id.short(), program: Some(config.supervisor.clone()) }
}

fn net_config(
    config: &AgentConfig,
    node_id: NodeId,
    dns_acl: net::DnsAclWatch,
    intentions: net::IntentionsWatch,
) -> NetConfig {
    NetConfig {
        node_id,
        node_name: config.name.clone(),
        datacenter: config.datacenter.clone(),
        address: config.address,
        host_networks: config.host_networks.clone(),
        uplink: config.uplink.clone(),
        follows_uplink: config.follows_uplink,
        plain_routes: config.plain_routes,
        tune_uplink: config.tune_uplink,
        vip_clients: config.vip_clients.clone(),
        flows: config.flows,
        external_port_min: config.external_ports_from,
        pin_root: config.pin_root.clone(),
        dns_bind: Some(config.dns_bind),
        dns_domain: config.dns_domain.clone(),
        dns_consul: config.dns_consul.clone(),
        dns_recursion: config.dns_recursion.clone(),
        dns_xdp_rate_limit: config.dns_xdp_rate_limit,
        has_ingress: config.ingress.is_some(),
        resolver: daemon_dir(config, node_id, resolver::directory(&config.data_dir)),
        binds: config
            .http_bind
            .into_iter()
            .chain([config.consul_bind])
            .chain(config.ingress.iter().flat_map(|ingress| ingress.addresses()))
            .collect(),
        withheld_ports: config.ports.reserved.clone(),
        dns_acl,
        intentions,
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
) -> (AllocContext, TaskConnections) {
    let (task_api, connections) = TaskApi::new();
    let context = AllocContext {
        node,
        data_dir: local.data_dir.clone(),
        launcher: Launcher::new(&config.supervisor),
        drivers: driver_set::from_config(config),
        allow_caps: config.allow_caps.clone(),
        data_path: Arc::clone(data_path),
        drain_grace: config.drain_grace,
        kill_timeout_max: config.kill_timeout_max,
        jitter: local.jitter.clone(),
        checks: CheckPool::start(),
        launches: LaunchLimiter::default(),
        cores: Cores::default(),
        gc: config.gc,
        disk_limits: config.disk_limits,
        container_disk_limits: config.container_disk_limits,
        csi,
        cni: Cni::new(local.data_dir.root(), config.cni.clone()),
        service_mesh,
        task_api,
        sources,
        rebooted: local.rebooted.clone(),
    };
    (context, connections)
}
