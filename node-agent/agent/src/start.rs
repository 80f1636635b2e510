//! Starts an agent: opens its state on this machine, and then starts the data path, the allocations and, last,
//! the session with the servers.

use crate::allocs::{Allocs, Cores, Launches, Shell};
use crate::checks::CheckPool;
use crate::cni::Cni;
use crate::datadir::DataDir;
use crate::datapath::DataPath;
use crate::description::Description;
use crate::enrol::{self, Enrolment};
use crate::entropy::{Jitter, entropy};
use crate::files::Sources;
use crate::http_routes;
use crate::lookup::ClusterData;
use crate::net::{self, NetConfig, NetStack};
use crate::places::Places;
use crate::registry::Registry;
use crate::service_mesh::{self, ServiceMesh};
use crate::session::{self, LinkStatus, Refused, Session};
use crate::store::Store;
use crate::task_api::{Door, TaskApi, Visitors};
use crate::tunnels::Tunnels;
use crate::vault::Vault;
use crate::{Agent, AgentConfig, AgentHandle, Csi, Home, Reloader, driver_set, http, preflight, purge, resolver};
use anyhow::Context;
use drivers::Launcher;
use kernel::one_line;
use model::{Node, NodeId, RoutingSnapshot};
use proxy::Keeper;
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
        let local = Local::open(&config)?;
        let claim = purge::claim(local.id).map(Arc::new);
        if let Err(error) = &claim {
            tracing::warn!(%error, "another process has the socket that keeps `agent purge -node` from this node while its agent runs");
        }
        let claim = claim.ok();
        let credentials = enrol::enrol(&config, &local.data, local.id).await?;
        let description = Arc::new(Description::new(&config, local.id, local.store.clone())?);
        crate::limit_tasks(&description.node());
        tracing::info!(node = %local.id, name = config.name, "agent starts");

        let vault = config.vault.clone().map(Vault::new).transpose();
        let vault = vault.map_err(|reason| anyhow::anyhow!("vault: {reason}"))?;
        let servers = Servers::new(&config, &local.store, credentials).await?;
        let mut work = JoinSet::new();
        let data_path = start_data_path(&config, local.id, claim.clone(), &servers, &mut work).await?;
        let csi = Csi::new(local.data.root(), Some(servers.cluster.clone()));
        let home = home(&config, local.id, service_mesh::directory(&config.data_dir));
        let service_mesh =
            ServiceMesh::start(connect::Keeper::new(home), &servers.cluster, &servers.routing, &mut work);
        let (node, files) = (description.watch(), servers.sources(&config, vault.clone()));
        let (shell, visitors) = shell(&config, &local, node, &data_path, files, csi.clone(), service_mesh.clone());
        let allocs = Allocs::start(shell, local.store.clone()).await?;
        let registry = Registry::start(local.id, &config.name, config.address, local.store.clone())?;
        if let Err(error) = registry.register_agent(config.http_bind).await {
            tracing::warn!(error = one_line(&error), "the service nomad-client lacks this node");
        }
        let keeper = keeper(&config, local.id);
        let routes = http_routes::RouteSources {
            own: http_routes::OwnNode { id: local.id, is_loopback_only: config.address.is_loopback() },
            data_dir: &config.data_dir,
            routing: servers.routing.clone(),
            cluster: &servers.cluster,
            link: servers.link.clone(),
            data_path: Arc::clone(&data_path),
            allocs: allocs.reports(),
        };
        let handle = AgentHandle {
            description,
            data_path,
            reports: allocs.reports(),
            ingress: http_routes::start(keeper, routes, &mut work),
            servers: servers.cluster.clone(),
            gate: Arc::new(http::Gate::new(servers.cluster.clone(), config.acl)),
            link: servers.link.clone(),
            allocs,
            csi,
            service_mesh,
            data: local.data,
            registry,
            telemetry: config.telemetry,
            reloader,
            readers: Arc::new(Semaphore::new(http::READERS_MAX)),
        };
        handle.spawn_watchers(&config, vault, &mut work);
        work.spawn(visitors.serve(http::for_tasks(handle.clone())));
        serve_resolver(&config, &handle, &mut work);
        let session = servers.session(&handle, local.store, local.jitter.fork(1));
        let (refusal_to, refusal) = oneshot::channel();
        work.spawn(keep_session(session, config.uplink.is_some(), refusal_to));
        Ok(Self { handle, config, refusal, work, _claim: claim })
    }
}

/// The agent's state on this machine, which an earlier run may have left.
struct Local {
    data: DataDir,
    store: Store,
    id: NodeId,
    jitter: Jitter,
    /// The boot id if the machine was rebooted since the last agent ran.
    rebooted: Option<String>,
}

impl Local {
    fn open(config: &AgentConfig) -> anyhow::Result<Self> {
        let data = DataDir::open(&config.data_dir)?;
        let store = Store::open(&data.state_file())?;
        let random = entropy().context("the kernel gives no random bytes")?;
        let (id, rebooted) = (store.node_id(random)?, rebooted(&store)?);
        Ok(Self { data, store, id, jitter: Jitter::seeded((random >> 64) as u64), rebooted })
    }
}

/// The boot id if the machine was rebooted since the last agent ran. The manager of allocations stores it, once
/// the end of the tasks that ran before is on disk.
fn rebooted(store: &Store) -> anyhow::Result<Option<String>> {
    let boot_id = boot_id().context("the kernel does not name this start of the machine")?;
    if store.is_new_boot(&boot_id)? {
        return Ok(Some(boot_id));
    }
    store.keep_boot(&boot_id)?;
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
const LOOK_UP_WITHIN: Duration = Duration::from_secs(2);

/// Everything about the servers that the parts of an agent need. The session sends what the others receive.
struct Servers {
    credentials: Enrolment,
    places: Places,
    /// The servers' addresses, as an earlier run of the agent knew them.
    remembered: Vec<SocketAddr>,
    link_to: watch::Sender<LinkStatus>,
    link: watch::Receiver<LinkStatus>,
    routing_to: watch::Sender<Option<RoutingSnapshot>>,
    routing: watch::Receiver<Option<RoutingSnapshot>>,
    cluster: ClusterData,
}

impl Servers {
    async fn new(config: &AgentConfig, store: &Store, credentials: Enrolment) -> anyhow::Result<Self> {
        let remembered = store.servers()?;
        let mut places = Places::new(config.servers.clone());
        let servers = session::each_once(&places.look_up(LOOK_UP_WITHIN).await, &remembered);
        let (link_to, link) = watch::channel(LinkStatus { servers, ..LinkStatus::default() });
        let (routing_to, routing) = watch::channel(None);
        let cluster = ClusterData::new(credentials.clone(), link.clone());
        Ok(Self { credentials, places, remembered, link_to, link, routing_to, routing, cluster })
    }

    /// The data sources of templates and artifacts.
    fn sources(&self, config: &AgentConfig, vault: Option<Vault>) -> Sources {
        let policy = artifact::Policy {
            file_roots: config.artifact_dirs.clone(),
            proxies: cloud::Proxies::from_env(),
            ..artifact::Policy::default()
        };
        Sources { routing: self.routing.clone(), cluster: Some(self.cluster.clone()), policy, vault }
    }

    fn session(self, agent: &AgentHandle, store: Store, jitter: Jitter) -> Session {
        Session {
            node: agent.description.watch(),
            tunnels: Tunnels::new(self.credentials.clone(), http::for_servers(agent.clone())),
            credentials: self.credentials,
            places: self.places,
            remembered: self.remembered,
            store,
            allocs: agent.allocs.clone(),
            services: agent.registry.watch(),
            data_path: Arc::clone(&agent.data_path),
            jitter,
            status: self.link_to,
            routing: self.routing_to,
        }
    }
}

async fn start_data_path(
    config: &AgentConfig,
    id: NodeId,
    claim: Option<Arc<UnixDatagram>>,
    servers: &Servers,
    work: &mut JoinSet<()>,
) -> anyhow::Result<Arc<dyn DataPath>> {
    let (names, shown_names) = watch::channel(None);
    let (rules, known_rules) = watch::channel(None);
    let stack = NetStack::start(net_config(config, id, shown_names, known_rules), claim).await?;
    work.spawn(net::follow_names(servers.cluster.clone(), names));
    work.spawn(net::follow_intentions(servers.cluster.clone(), servers.routing.clone(), rules));
    Ok(Arc::new(stack))
}

/// Serves what the resolver cannot answer by itself. Without it, only other regions are missing in DNS.
fn serve_resolver(config: &AgentConfig, agent: &AgentHandle, work: &mut JoinSet<()>) {
    let (to_api, questions) = TaskApi::new();
    match Door::open(&resolver::directory(&config.data_dir)) {
        Ok(door) => {
            work.spawn(to_api.attend(door));
            work.spawn(questions.serve(http::queries(agent.clone())));
        }
        Err(error) => tracing::warn!(error, "prepared queries find nothing in other regions by DNS"),
    }
}

/// Keeps the session with the servers. Other nodes send packets to a node with an uplink as soon as it
/// registers, so its data path has to be ready before.
async fn keep_session(session: Session, has_uplink: bool, refusal: oneshot::Sender<Refused>) {
    if !has_uplink || session.data_path.attached().await.is_ok() {
        session.run(refusal).await;
    }
}

/// Location and owner of one of the node's daemons.
fn home(config: &AgentConfig, node_id: NodeId, directory: PathBuf) -> Home {
    Home { directory, node: node_id.short(), program: Some(config.supervisor.clone()) }
}

/// The node's ingress daemon. If the configuration disables it, a running one is ended.
fn keeper(config: &AgentConfig, node_id: NodeId) -> Option<Keeper> {
    let directory = http_routes::directory(&config.data_dir);
    match &config.ingress {
        Some(options) => Some(Keeper::new(home(config, node_id, directory), options)),
        None => {
            if let Err(error) = proxy::end(&directory, Some(&node_id.short())) {
                tracing::warn!(error = one_line(&error), "the ingress of an earlier agent goes on");
            }
            None
        }
    }
}

fn net_config(config: &AgentConfig, node_id: NodeId, names: net::Names, rules: net::Rules) -> NetConfig {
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
        outside_from: config.outside_from,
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
        names,
        rules,
    }
}

/// What runners need to act on this node, and the connections that tasks make to its API.
fn shell(
    config: &AgentConfig,
    local: &Local,
    node: watch::Receiver<Arc<Node>>,
    data_path: &Arc<dyn DataPath>,
    files: Sources,
    csi: Csi,
    service_mesh: ServiceMesh,
) -> (Shell, Visitors) {
    let (task_api, visitors) = TaskApi::new();
    let shell = Shell {
        node,
        data: local.data.clone(),
        launcher: Launcher::new(&config.supervisor),
        drivers: driver_set::of(config),
        allow_caps: config.allow_caps.clone(),
        data_path: Arc::clone(data_path),
        drain_grace: config.drain_grace,
        kill_timeout_max: config.kill_timeout_max,
        jitter: local.jitter.clone(),
        checks: CheckPool::start(),
        launches: Launches::default(),
        cores: Cores::default(),
        garbage: config.garbage,
        disk_limits: config.disk_limits,
        container_disk_limits: config.container_disk_limits,
        csi,
        cni: Cni::new(local.data.root(), config.cni.clone()),
        service_mesh,
        task_api,
        files,
        rebooted: local.rebooted.clone(),
    };
    (shell, visitors)
}
