//! Starts an agent: opens its state on this machine, and then starts the data path, the allocations and, last,
//! the session with the servers.

use crate::allocs::cni::Cni;
use crate::allocs::task_files::Sources;
use crate::allocs::vault::VaultClient;
use crate::allocs::{AllocContext, Allocs, Cores, LaunchLimiter};
use crate::checks::CheckPool;
use crate::cluster::client::ServerClient;
use crate::cluster::discovery::ServerDiscovery;
use crate::cluster::enroll::{self, NodeCredentials};
use crate::cluster::session::{self, RegistrationRefused, Session, SessionStatus};
use crate::cluster::tunnels::Tunnels;
use crate::daemons::ingress;
use crate::daemons::service_mesh::{self, ServiceMesh};
use crate::datapath::DataPath;
use crate::net::{self, NetConfig, NetStack};
use crate::node::data_dir::DataDir;
use crate::node::description::NodeDescription;
use crate::node::store::Store;
use crate::registry::Registry;
use crate::util::api_socket::{TaskApi, TaskConnections, TaskSocket};
use crate::util::random::{Jitter, random_bits};
use crate::{
    Agent, AgentConfig, AgentHandle, Csi, DaemonDir, Reloader, daemons::resolver, http, node::driver_set, preflight,
    purge,
};
use ::ingress::Keeper;
use anyhow::Context;
use bpf_loader::one_line;
use drivers::Launcher;
use model::{Node, NodeId, RoutingSnapshot};
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;

impl Agent {
    /// Starts an agent: checks the machine, joins the cluster if necessary, adopts running tasks, and then
    /// keeps a session with the servers.
    pub async fn start(config: AgentConfig, reloader: Option<Reloader>) -> anyhow::Result<Self> {
        preflight::check(&config)?;
        raise_file_limit();
        let local = LocalNode::open(&config)?;
        let claim = purge::claim(local.id).map(Arc::new);
        if let Err(error) = &claim {
            tracing::warn!(%error, "another process has the socket that keeps `agent purge -node` from this node while its agent runs");
        }
        let claim = claim.ok();
        let credentials = enroll::enroll(&config, &local.data_dir, local.id).await?;
        let description = Arc::new(NodeDescription::new(&config, local.id, local.store.clone())?);
        crate::limit_tasks(&description.node());
        tracing::info!(node = %local.id, name = config.name, "agent starts");

        let vault = config.vault.clone().map(VaultClient::new).transpose();
        let vault = vault.map_err(|reason| anyhow::anyhow!("vault: {reason}"))?;
        let servers = ClusterHandles::new(&config, &local.store, credentials).await?;
        let mut work = JoinSet::new();
        let data_path = start_data_path(&config, local.id, claim.clone(), &servers, &mut work).await?;
        let csi = Csi::new(local.data_dir.root(), Some(servers.client.clone()));
        let home = home(&config, local.id, service_mesh::directory(&config.data_dir));
        let service_mesh = ServiceMesh::start(connect::Keeper::new(home), &servers.client, &servers.routing, &mut work);
        let (node, files) = (description.watch(), servers.sources(&config, vault.clone()));
        let (context, visitors) =
            alloc_context(&config, &local, node, &data_path, files, csi.clone(), service_mesh.clone());
        let allocs = Allocs::start(context, local.store.clone()).await?;
        let registry = Registry::start(local.id, &config.name, config.address, local.store.clone())?;
        if let Err(error) = registry.register_agent(config.http_bind).await {
            tracing::warn!(error = one_line(&error), "the service nomad-client lacks this node");
        }
        let keeper = keeper(&config, local.id);
        let routes = ingress::RouteSources {
            own: ingress::OwnNode { id: local.id, is_loopback_only: config.address.is_loopback() },
            data_dir: &config.data_dir,
            routing: servers.routing.clone(),
            cluster: &servers.client,
            link: servers.status.clone(),
            data_path: Arc::clone(&data_path),
            allocs: allocs.reports(),
        };
        let handle = AgentHandle {
            description,
            data_path,
            reports: allocs.reports(),
            ingress: ingress::start(keeper, routes, &mut work),
            servers: servers.client.clone(),
            gate: Arc::new(http::Authorizer::new(servers.client.clone(), config.acl)),
            session: servers.status.clone(),
            allocs,
            csi,
            service_mesh,
            data_dir: local.data_dir,
            registry,
            telemetry: config.telemetry,
            reloader,
            readers: Arc::new(Semaphore::new(http::READERS_MAX)),
        };
        handle.spawn_watchers(&config, vault, &mut work);
        work.spawn(visitors.serve(http::task_api_router(handle.clone())));
        serve_resolver(&config, &handle, &mut work);
        let session = servers.session(&handle, local.store, local.jitter.fork(1));
        let (refusal_tx, refusal) = oneshot::channel();
        work.spawn(run_session(session, config.uplink.is_some(), refusal_tx));
        Ok(Self { handle, config, refusal, work, _claim: claim })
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
    fn open(config: &AgentConfig) -> anyhow::Result<Self> {
        let data = DataDir::open(&config.data_dir)?;
        let store = Store::open(&data.state_file())?;
        let random = random_bits().context("the kernel gives no random bytes")?;
        let (id, rebooted) = (store.node_id(random)?, rebooted(&store)?);
        Ok(Self { data_dir: data, store, id, jitter: Jitter::seeded((random >> 64) as u64), rebooted })
    }
}

/// The boot id if the machine was rebooted since the last agent ran. The manager of allocations stores it, once
/// the end of the tasks that ran before is on disk.
fn rebooted(store: &Store) -> anyhow::Result<Option<String>> {
    let boot_id = boot_id().context("the kernel does not name this start of the machine")?;
    if store.is_new_boot(&boot_id)? {
        return Ok(Some(boot_id));
    }
    store.save_boot_id(&boot_id)?;
    Ok(None)
}

/// The kernel's boot id, which changes with every reboot.
pub(crate) fn boot_id() -> std::io::Result<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|id| id.trim().to_owned())
}

/// Raises the limit of open files to the maximum. The usual 1024 do not suffice for a node's tasks,
/// logs and connections.
fn raise_file_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// How long the start waits for the servers' addresses. Later ones are found while the agent runs.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Everything about the servers that the parts of an agent need. The session sends what the others receive.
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
    async fn new(config: &AgentConfig, store: &Store, credentials: NodeCredentials) -> anyhow::Result<Self> {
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
            proxies: cloud::Proxies::from_env(),
            ..artifact::Policy::default()
        };
        Sources { routing: self.routing.clone(), cluster: Some(self.client.clone()), policy, vault }
    }

    fn session(self, agent: &AgentHandle, store: Store, jitter: Jitter) -> Session {
        Session {
            node: agent.description.watch(),
            tunnels: Tunnels::new(self.credentials.clone(), http::tunnel_router(agent.clone())),
            credentials: self.credentials,
            discovery: self.discovery,
            stored_servers: self.stored_servers,
            store,
            allocs: agent.allocs.clone(),
            services: agent.registry.watch(),
            data_path: Arc::clone(&agent.data_path),
            jitter,
            status: self.status_tx,
            routing: self.routing_tx,
        }
    }
}

async fn start_data_path(
    config: &AgentConfig,
    id: NodeId,
    claim: Option<Arc<UnixDatagram>>,
    servers: &ClusterHandles,
    work: &mut JoinSet<()>,
) -> anyhow::Result<Arc<dyn DataPath>> {
    let (names, shown_names) = watch::channel(None);
    let (rules, known_rules) = watch::channel(None);
    let stack = NetStack::start(net_config(config, id, shown_names, known_rules), claim).await?;
    work.spawn(net::watch_dns_acl(servers.client.clone(), names));
    work.spawn(net::watch_intentions(servers.client.clone(), servers.routing.clone(), rules));
    Ok(Arc::new(stack))
}

/// Serves what the resolver cannot answer by itself. Without it, only other regions are missing in DNS.
fn serve_resolver(config: &AgentConfig, agent: &AgentHandle, work: &mut JoinSet<()>) {
    let (to_api, questions) = TaskApi::new();
    match TaskSocket::open(&resolver::directory(&config.data_dir)) {
        Ok(door) => {
            work.spawn(to_api.accept_loop(door));
            work.spawn(questions.serve(http::prepared_query_router(agent.clone())));
        }
        Err(error) => tracing::warn!(error, "prepared queries find nothing in other regions by DNS"),
    }
}

/// Keeps the session with the servers. Other nodes send packets to a node with an uplink as soon as it
/// registers, so its data path has to be ready before.
async fn run_session(session: Session, has_uplink: bool, refusal: oneshot::Sender<RegistrationRefused>) {
    if !has_uplink || session.data_path.attached().await.is_ok() {
        session.run(refusal).await;
    }
}

/// Location and owner of one of the node's daemons.
fn home(config: &AgentConfig, node_id: NodeId, directory: PathBuf) -> DaemonDir {
    DaemonDir { directory, node: node_id.short(), program: Some(config.supervisor.clone()) }
}

/// The node's ingress daemon. If the configuration disables it, a running one is ended.
fn keeper(config: &AgentConfig, node_id: NodeId) -> Option<Keeper> {
    let directory = ingress::directory(&config.data_dir);
    match &config.ingress {
        Some(options) => Some(Keeper::new(home(config, node_id, directory), options)),
        None => {
            if let Err(error) = ::ingress::end(&directory, Some(&node_id.short())) {
                tracing::warn!(error = one_line(&error), "the ingress of an earlier agent goes on");
            }
            None
        }
    }
}

fn net_config(
    config: &AgentConfig,
    node_id: NodeId,
    names: net::DnsAclWatch,
    rules: net::IntentionsWatch,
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
        has_ingress: config.ingress.is_some(),
        resolver: home(config, node_id, resolver::directory(&config.data_dir)),
        binds: config
            .http_bind
            .into_iter()
            .chain([config.consul_bind])
            .chain(config.ingress.iter().flat_map(|ingress| ingress.addresses()))
            .collect(),
        withheld_ports: config.ports.reserved.clone(),
        dns_acl: names,
        intentions: rules,
    }
}

/// What runners need to act on this node, and the connections that tasks make to its API.
fn alloc_context(
    config: &AgentConfig,
    local: &LocalNode,
    node: watch::Receiver<Arc<Node>>,
    data_path: &Arc<dyn DataPath>,
    files: Sources,
    csi: Csi,
    service_mesh: ServiceMesh,
) -> (AllocContext, TaskConnections) {
    let (task_api, visitors) = TaskApi::new();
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
        sources: files,
        rebooted: local.rebooted.clone(),
    };
    (context, visitors)
}
