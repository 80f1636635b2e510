//! The node's networking: keeps the allocations' namespaces, the kernel's maps and the names for DNS in
//! line with the routing that the servers push.
//!
//! ```text
//! create, remove, retain, set_routing ──> Stack (one thread) ──┬─ network: namespaces, veths, next hops
//! changed neighbours, unresolved hops ──────────┘              ├─ dataplane: compile, diff ──> kernel: publish
//!                                                              └─ resolver: names for DNS, most of which the kernel gets, too
//! ```
//!
//! The stack owns all of its state and runs on a separate thread, because computing rings must not
//! delay anything else. Changes that arrive together are published together. When the agent ends,
//! everything stays in the kernel.

pub(crate) mod allocs;
pub(crate) mod connections;
pub(crate) mod host;
pub(crate) mod maps;
pub(crate) mod overlay;
pub(crate) mod policy;
mod problem;
pub(crate) mod report;
mod stack;
#[cfg(test)]
mod tests;
pub(crate) mod uplink;

use crate::daemons::resolver::Recursion;
use crate::datapath::{AllocNetwork, DataPath, NetworkRequest};
pub(crate) use crate::http::metrics::datapath::prometheus;
use crate::node::host_networks::NetworkRule;
use bpf_loader::one_line;
use drivers::daemon::DaemonDir;
use futures::future::BoxFuture;
use ipnet::IpNet;
use model::{AllocId, NodeId, RoutingSnapshot};
use nomad_api::routes::{EventQuestion, FlowQuestion, FlowReport, RouteEvent, RouteReport, TraceQuestion, TraceReport};
pub use policy::dns_acl::{DnsAcl, DnsAclWatch, watch_dns_acl};
pub use policy::intentions::{IntentionsWatch, watch_intentions};
use stack::Command;
pub(crate) use stack::cgroup2_root;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
pub(crate) use uplink::limits;

/// Commands that may wait while the stack is busy; further senders block.
const QUEUE_MAX: usize = 256;

/// UDP port of the tunnels between nodes (Geneve).
pub(crate) const TUNNEL_PORT: u16 = 6081;

#[derive(Clone, Debug)]
pub struct NetConfig {
    pub node_id: NodeId,
    pub node_name: String,
    pub datacenter: String,
    /// The node's address, at which tunnels end and edge services and host ports listen.
    pub address: IpAddr,
    /// Networks at whose addresses other host ports listen, by name.
    pub host_networks: BTreeMap<String, NetworkRule>,
    /// The interface that carries `address`. Without one, only the socket programs, DNS and veths work.
    pub uplink: Option<String>,
    /// Whether `address` is just what the uplink had, so that the stack ends when that gets another one.
    pub follows_uplink: bool,
    /// Whether to send allocations' packets to nodes on the uplink's own link without a tunnel; those nodes
    /// need the same setting.
    pub plain_routes: bool,
    /// Whether to change the uplink's settings to what its driver needs for native XDP.
    pub tune_uplink: bool,
    /// Clients that may reach virtual addresses through this node, besides the mesh and its nodes.
    pub vip_clients: Vec<IpNet>,
    /// Number of concurrent connections that the kernel's tables are sized for. `None` derives it from the
    /// machine's size.
    pub flows: Option<u32>,
    /// The first of the node's ports for connections to instances outside the mesh; they may have all above it.
    pub external_port_min: u16,
    pub pin_root: PathBuf,
    pub dns_bind: Option<SocketAddr>,
    pub dns_domain: String,
    /// Where Consul answers for names in its domain that the cluster does not have.
    pub dns_consul: Vec<SocketAddr>,
    pub dns_recursion: Recursion,
    pub has_ingress: bool,
    pub resolver: DaemonDir,
    /// Other addresses on which this agent listens.
    pub binds: Vec<SocketAddr>,
    /// Ports that the operator withholds from jobs.
    pub withheld_ports: Vec<RangeInclusive<u16>>,
    /// Which names DNS may reveal.
    pub dns_acl: DnsAclWatch,
    pub intentions: IntentionsWatch,
}

#[derive(Debug, Error)]
pub enum NetError {
    #[error(transparent)]
    Network(#[from] netlink::Error),
    #[error(transparent)]
    Kernel(#[from] bpf_loader::KernelError),
    #[error(transparent)]
    Interface(#[from] bpf_loader::InterfaceError),
    #[error(transparent)]
    Zone(#[from] dns::ZoneError),
    #[error("no cgroup2 hierarchy is mounted; mount one with `mount -t cgroup2 cgroup2 /sys/fs/cgroup`")]
    NoCgroup2,
    #[error(
        "the uplink {uplink} does not carry the address {address}; give it that one, or --advertise one that it has"
    )]
    AddressNotOnUplink { uplink: String, address: IpAddr },
    #[error(
        "the uplink {uplink} has the address {to} now in place of {from}, at which other nodes reach this one; the agent has to be started \
         anew to take it over, which its service manager does if there is one, while tasks go on"
    )]
    AddressChanged { uplink: String, from: IpAddr, to: IpAddr },
    #[error("cannot serve DNS on {address}; stop what listens there or choose another address with --dns")]
    DnsBind {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("the process that answers DNS cannot be started; look at resolver/log in the data directory")]
    Resolver(#[source] io::Error),
    #[error("cannot read /dev/urandom")]
    Entropy(#[source] io::Error),
    #[error("cannot start the networking thread")]
    Thread(#[source] io::Error),
    #[error("the servers have given this node no address block yet; wait until it has joined")]
    NoAddressBlock,
    #[error(
        "port {0} is the node's own, or another program listens there, which `ss -ltunp sport = :{0}` names; choose another port for the \
         job, or keep this one from jobs with `reserved_ports` in the node's configuration"
    )]
    PortInUse(u16),
    #[error("all addresses of this node's blocks are in use; stop an allocation or add a node")]
    AddressesExhausted,
    #[error("the allocation's network was taken away while it was waited for")]
    Cancelled,
    #[error("the kernel's maps could not be written ({0}); the agent tries again")]
    MapWrite(String),
    #[error("cannot trace {0}")]
    InvalidTrace(String),
    #[error(
        "`verdict={0}`: there are led, dropped, answered, passed, noted, and the reasons of `meshctl route drops --json`"
    )]
    InvalidVerdict(String),
    #[error("the networking thread has ended; restart the agent")]
    Stopped,
}

/// Where the stack sends the outcome of a command.
type Reply<T> = oneshot::Sender<Result<T, NetError>>;

/// Handle to the running network stack.
#[derive(Clone, Debug)]
pub struct NetStack {
    commands: mpsc::Sender<Command>,
    /// Whether the data path works, or why not; `None` while it is being attached.
    attached: watch::Receiver<Option<Result<(), String>>>,
}

impl NetStack {
    /// Starts the network stack. Returns once all checks have passed. Attaching the data path and adopting
    /// what an earlier agent left then continues in the background. The kernel's verifier takes a second or
    /// two for that, and commands wait for it.
    ///
    /// The stack's thread finishes what it is doing after the last handle is dropped. `held` is dropped when it has.
    pub async fn start(config: NetConfig, on_exit: impl Send + 'static) -> Result<Self, NetError> {
        let (commands, queue) = mpsc::channel(QUEUE_MAX);
        let (checked, check) = oneshot::channel();
        let (outcome, attached) = watch::channel(None);
        let thread = std::thread::Builder::new().name("net".to_owned());
        let run = move || {
            stack::run(config, queue, checked, &outcome);
            drop(on_exit);
        };
        thread.spawn(run).map_err(NetError::Thread)?;
        check.await.map_err(|_| NetError::Stopped)??;
        Ok(Self { commands, attached })
    }

    async fn request<T>(&self, command: impl FnOnce(Reply<T>) -> Command) -> Result<T, NetError> {
        let (reply, response) = oneshot::channel();
        self.commands.send(command(reply)).await.map_err(|_| NetError::Stopped)?;
        response.await.map_err(|_| NetError::Stopped)?
    }

    /// Like `ask`, with errors as text.
    fn call<'a, T: Send + 'a>(
        &'a self,
        command: impl FnOnce(Reply<T>) -> Command + Send + 'a,
    ) -> BoxFuture<'a, Result<T, String>> {
        Box::pin(async move { self.request(command).await.map_err(|error| one_line(&error)) })
    }
}

impl DataPath for NetStack {
    fn attached(&self) -> BoxFuture<'_, Result<(), String>> {
        let mut attached = self.attached.clone();
        Box::pin(async move {
            match attached.wait_for(Option::is_some).await {
                Ok(outcome) => outcome.clone().unwrap_or(Ok(())),
                Err(_) => Err(one_line(&NetError::Stopped)),
            }
        })
    }

    fn failed(&self) -> BoxFuture<'_, String> {
        let mut attached = self.attached.clone();
        Box::pin(async move {
            match attached.wait_for(|outcome| matches!(outcome, Some(Err(_)))).await.as_deref() {
                Ok(Some(Err(reason))) => reason.clone(),
                _ => one_line(&NetError::Stopped),
            }
        })
    }

    fn create_network(&self, id: AllocId, request: NetworkRequest) -> BoxFuture<'_, Result<AllocNetwork, String>> {
        self.call(move |reply| Command::Create { id, request, reply })
    }

    fn create_netns(&self, id: AllocId) -> BoxFuture<'_, Result<AllocNetwork, String>> {
        self.call(move |reply| Command::CreateNetns { id, reply })
    }

    fn add_container_netns(&self, netns: PathBuf) -> BoxFuture<'_, Result<(), String>> {
        self.call(move |reply| Command::AddContainer { netns, reply })
    }

    fn wait_for_intentions(&self, id: AllocId, enforces_intentions: bool) -> BoxFuture<'_, Result<(), String>> {
        self.call(move |reply| Command::WaitForIntentions { id, enforces_intentions, reply })
    }

    fn remove_network(&self, id: AllocId) -> BoxFuture<'_, Result<(), String>> {
        self.call(move |reply| Command::Remove { id, reply })
    }

    fn retain_networks(&self, ids: Vec<AllocId>) -> BoxFuture<'_, Result<(), String>> {
        self.call(move |reply| Command::Retain { ids: ids.iter().map(AllocId::short).collect(), reply })
    }

    fn set_routing(&self, routing: RoutingSnapshot) -> BoxFuture<'_, Result<(), String>> {
        self.call(move |reply| Command::SetRouting { routing: Box::new(routing), reply })
    }

    fn report(&self) -> BoxFuture<'_, Result<RouteReport, String>> {
        self.call(|reply| Command::Report { reply })
    }

    fn report_adopted(&self, names: RoutingSnapshot) -> BoxFuture<'_, Result<RouteReport, String>> {
        self.call(move |reply| Command::ReportAdopted { names: Box::new(names), reply })
    }

    fn count_connections(&self, report: RouteReport) -> BoxFuture<'_, Result<RouteReport, String>> {
        self.call(|reply| Command::Connections(connections::Request::Count { report: Box::new(report), reply }))
    }

    fn drain_connections(&self, alloc_id: AllocId, grace: Duration) -> BoxFuture<'_, Result<(), String>> {
        self.call(move |reply| Command::Connections(connections::Request::Drain { alloc_id, grace, reply }))
    }

    fn flows(&self, query: FlowQuestion) -> BoxFuture<'_, Result<FlowReport, String>> {
        self.call(move |reply| Command::Flows { query, reply })
    }

    fn subscribe(&self, query: EventQuestion) -> BoxFuture<'_, Result<mpsc::Receiver<RouteEvent>, String>> {
        self.call(move |reply| Command::Subscribe { query, reply })
    }

    fn trace(&self, query: TraceQuestion) -> BoxFuture<'_, Result<TraceReport, String>> {
        self.call(move |reply| Command::Trace { query, reply })
    }
}

/// Removes everything of a node from the kernel: links, maps, namespaces, veths, the mesh address and
/// firewall rules. Restores the forwarding and offload settings that were changed for it. The node's
/// agent must not be running.
pub async fn purge(node_id: NodeId, pin_root: &Path) -> Result<(), NetError> {
    bpf_loader::detach_all(pin_root, &node_id.to_string())?;
    bpf_loader::remove_stale_http_filters(&node_id.to_string(), bpf_loader::Features::probe());
    let network = netlink::Network::open(node_id)?;
    for leftover in network.list().await?.values() {
        network.remove_existing(leftover).await?;
    }
    network.remove_overlay_link().await?;
    network.remove_plain_routes().await?;
    network.remove_overlay_addresses().await?;
    uplink::offloads::restore(&network.disabled_offloads().unwrap_or_default());
    Ok(network.remove_firewall()?)
}
