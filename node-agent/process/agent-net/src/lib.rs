//! The node's networking: keeps the allocations' namespaces, the BPF maps and the DNS names in sync with the routing
//! that the servers push.
//!
//! ```text
//! DataPath calls ─────────┬─> Stack (one thread) ─┬─ netlink: namespaces, veths, next hops, firewall
//! netlink events, timers ─┘                       ├─ dataplane: compile, diff ──> bpf-loader: write the maps
//!                                                 └─ resolver daemon: DNS names
//! ```
//!
//! The stack owns all of its state and runs on a separate thread, because computing rings must not delay anything
//! else. Changes that arrive together are published together. When the agent exits, everything stays in the kernel.
//!
//! Only `stack` sees the whole [`NetConfig`] and connects the other modules:
//!
//! - `allocs`: addresses and endpoints of local allocations
//! - `connections`: draining, rebalancing and closing of established connections
//! - `host`: the node's firewall, ports and host networks
//! - `host_only`: replaces the stack on nodes without a data path
//! - `maps`: writing the BPF maps, and their usage
//! - `overlay`: the node's overlay address, next hops, plain routes and WireGuard
//! - `policy`: intentions, the service mesh and the ACL for DNS, from the servers
//! - `report`: `meshctl route` and its subcommands
//! - `uplink`: the interface with the node's address, its mode, and the machine's other interfaces

mod allocs;
mod connections;
mod host;
mod host_only;
mod maps;
mod overlay;
mod policy;
mod problem;
mod report;
mod stack;
#[cfg(test)]
mod tests;
mod uplink;

use agent_core::cluster::LinkGaps;
use agent_core::config::{DataPathConfig, DnsServerConfig, UplinkModeSetting};
use agent_core::datapath::{AllocNetwork, DataPath, NetError, NetworkRequest, OpenPorts};
use agent_core::node::repairs::Repairs;
use agent_core::util::pulse::Pulse;
use agent_daemons::resolver::DnsClient;
use bpf_loader::{AttemptTable, TrafficTable};
pub use connections::shortcuts::SlotSettings;
use daemon::DaemonDir;
use dataplane::{Fences, KernelPort};
use futures::future::BoxFuture;
pub use host::saved_ports::SavedPorts;
pub use host::saved_settings::SavedSettingsFile;
pub use host_only::HostOnly;
use model::{AllocId, Generation, NodeId, RoutingSnapshot};
use nomad_api::routes::{EventQuery, FlowQuery, FlowReport, RouteEvent, RouteReport, TraceQuery, TraceReport};
pub use overlay::wireguard::create_device as create_wireguard_device;
pub use policy::dns_acl::{DnsAcl, DnsAclWatch, SavedDnsAcl, watch_dns_acl};
pub use policy::intentions::{IntentionsWatch, watch_intentions};
use stack::Command;
pub use stack::cgroup2_root;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use uplink::UplinkConfig;
pub use uplink::limits;
pub use uplink::mode::safety_of;

/// Commands that may wait while the stack is busy; further senders block.
const QUEUE_MAX: usize = 256;

// The crate that parses the configuration cannot know the kernel programs' default.
const _: () = assert!(DataPathConfig::SNAT_PORT_MIN_DEFAULT == bpf_loader::SNAT_PORT_MIN);

#[derive(Clone, Debug)]
pub struct NetConfig {
    pub node_id: NodeId,
    pub node_name: String,
    pub datacenter: String,
    /// The node's address, at which tunnels end and edge services and host ports listen.
    pub address: IpAddr,
    /// The interface that carries `address`. Without one, only the socket programs, DNS and veths work.
    pub uplink: Option<String>,
    /// Whether `address` is just what the uplink had, so that the stack ends when that gets another one.
    pub follows_uplink: bool,
    /// With `wireguard`, the node's WireGuard device must exist.
    pub data_path: DataPathConfig,
    pub dns: DnsServerConfig,
    pub has_ingress: bool,
    pub slots: SlotSettings,
    pub resolver: DaemonDir,
    /// Other addresses on which this agent listens.
    pub binds: Vec<SocketAddr>,
    /// Ports that the operator withholds from jobs.
    pub withheld_ports: Vec<RangeInclusive<u16>>,
    /// Which names DNS may reveal.
    pub dns_acl: DnsAclWatch,
    /// Where [`watch_dns_acl`] saves it.
    pub saved_dns_acl: Option<SavedDnsAcl>,
    pub saved_ports: Option<SavedPorts>,
    pub intentions: IntentionsWatch,
    pub repairs: Repairs,
    /// Gets the ports that the node's firewall closes.
    pub closed_ports: watch::Sender<model::node::closed_ports::ClosedPorts>,
    /// The data directory, if the ports that an earlier release has served there are yet to be recorded.
    pub upgraded_dir: Option<PathBuf>,
    /// `None` for a stack that belongs to no cluster.
    pub link_gaps: Option<LinkGaps>,
    pub saved_settings: Option<SavedSettingsFile>,
}

impl NetConfig {
    fn uplink_config(&self) -> UplinkConfig {
        UplinkConfig {
            name: self.uplink.clone(),
            address: self.address,
            follows_address: self.follows_uplink,
            tune: self.data_path.tune_uplink
                && self.data_path.uplink_mode != UplinkModeSetting::Tc
                && self.data_path.kernel_port_interfaces.is_empty(),
            encryption_overhead: if self.data_path.wireguard { overlay::wireguard::OVERHEAD } else { 0 },
        }
    }
}

/// Where the stack sends the outcome of a command.
type Reply<T> = oneshot::Sender<Result<T, NetError>>;

/// Whether the data path works, or why not; `None` while it is being attached.
type AttachState = Option<Result<(), Arc<NetError>>>;

/// Handle to the running network stack.
#[derive(Clone, Debug)]
pub struct NetStack {
    commands: mpsc::Sender<Command>,
    attached: watch::Receiver<AttachState>,
    open_ports: watch::Receiver<Option<OpenPorts>>,
    pulse: Pulse,
}

impl NetStack {
    /// Starts the network stack. Returns once all checks have passed. Attaching the data path and adopting
    /// what an earlier agent left then continues in the background. The kernel's verifier takes a second or
    /// two for that, and commands wait for it.
    ///
    /// The stack's thread finishes what it is doing after the last handle is dropped. `on_exit` is dropped when it has.
    pub async fn start(config: NetConfig, on_exit: impl Send + 'static) -> Result<Self, NetError> {
        let (commands, queue) = mpsc::channel(QUEUE_MAX);
        let (checked, check) = oneshot::channel();
        let (outcome, attached) = watch::channel(None);
        let (opened, open_ports) = watch::channel(None);
        let thread = std::thread::Builder::new().name("net".to_owned());
        let span = tracing::Span::current();
        let pulse = Pulse::new("the network thread");
        let thread_pulse = pulse.clone();
        let run = move || {
            let _span = span.enter();
            stack::run(config, queue, checked, &outcome, opened, &thread_pulse);
            drop(on_exit);
        };
        thread.spawn(run).map_err(NetError::Thread)?;
        check.await.map_err(|_| NetError::Stopped)??;
        Ok(Self { commands, attached, open_ports, pulse })
    }

    /// Sends a command to the stack's thread, and waits for its reply.
    fn call<'a, T: Send + 'a>(
        &'a self,
        command: impl FnOnce(Reply<T>) -> Command + Send + 'a,
    ) -> BoxFuture<'a, Result<T, NetError>> {
        Box::pin(async move {
            let (reply, response) = oneshot::channel();
            self.commands.send(command(reply)).await.map_err(|_| NetError::Stopped)?;
            response.await.map_err(|_| NetError::Stopped)?
        })
    }
}

impl DataPath for NetStack {
    fn attached(&self) -> BoxFuture<'_, Result<(), Arc<NetError>>> {
        let mut attached = self.attached.clone();
        Box::pin(async move {
            match attached.wait_for(Option::is_some).await {
                Ok(outcome) => outcome.clone().unwrap_or(Ok(())),
                Err(_) => Err(Arc::new(NetError::Stopped)),
            }
        })
    }

    fn failed(&self) -> BoxFuture<'_, Arc<NetError>> {
        let mut attached = self.attached.clone();
        Box::pin(async move {
            match attached.wait_for(|outcome| matches!(outcome, Some(Err(_)))).await.as_deref() {
                Ok(Some(Err(error))) => Arc::clone(error),
                _ => Arc::new(NetError::Stopped),
            }
        })
    }

    fn stall(&self) -> Option<String> {
        self.pulse.stall()
    }

    fn create_network(&self, id: AllocId, request: NetworkRequest) -> BoxFuture<'_, Result<AllocNetwork, NetError>> {
        self.call(move |reply| Command::Create { id, request, reply })
    }

    fn watch_open_ports(&self) -> watch::Receiver<Option<OpenPorts>> {
        self.open_ports.clone()
    }

    fn create_netns(&self, id: AllocId) -> BoxFuture<'_, Result<AllocNetwork, NetError>> {
        self.call(move |reply| Command::CreateNetns { id, reply })
    }

    fn add_container_netns(&self, netns: PathBuf) -> BoxFuture<'_, Result<(), NetError>> {
        self.call(move |reply| Command::AddContainer { netns, reply })
    }

    fn add_dns_client(&self, id: AllocId, address: IpAddr, namespace: String) -> BoxFuture<'_, Result<(), NetError>> {
        self.call(move |reply| Command::AddDnsClient {
            client: DnsClient { network_id: id, address, namespace },
            reply,
        })
    }

    fn wait_for_intentions(
        &self,
        id: AllocId,
        services: agent_core::datapath::OwnServices,
    ) -> BoxFuture<'_, Result<(), NetError>> {
        self.call(move |reply| Command::WaitForIntentions { id, services, reply })
    }

    fn restrict_ports(
        &self,
        id: AllocId,
        lists: agent_core::datapath::PortAllowlists,
    ) -> BoxFuture<'_, Result<(), NetError>> {
        self.call(move |reply| Command::RestrictPorts { id, lists, reply })
    }

    fn remove_network(&self, id: AllocId) -> BoxFuture<'_, Result<(), NetError>> {
        self.call(move |reply| Command::Remove { id, reply })
    }

    fn retain_networks(&self, ids: Vec<AllocId>) -> BoxFuture<'_, Result<(), NetError>> {
        self.call(move |reply| Command::Retain { ids: ids.iter().map(AllocId::short).collect(), reply })
    }

    fn set_routing(&self, routing: RoutingSnapshot) -> BoxFuture<'_, Result<(), NetError>> {
        self.call(move |reply| Command::SetRouting { routing: Box::new(routing), reply })
    }

    fn report(&self) -> BoxFuture<'_, Result<RouteReport, NetError>> {
        self.call(|reply| Command::Report { reply })
    }

    fn report_adopted(&self, names: RoutingSnapshot) -> BoxFuture<'_, Result<RouteReport, NetError>> {
        self.call(move |reply| Command::ReportAdopted { names: Box::new(names), reply })
    }

    fn count_connections(&self, report: RouteReport) -> BoxFuture<'_, Result<RouteReport, NetError>> {
        self.call(|reply| Command::Connections(connections::Request::Count { report: Box::new(report), reply }))
    }

    fn prepare_connections(&self, group: &model::TaskGroup) -> BoxFuture<'_, Result<(), NetError>> {
        if !dataplane::connections::declares_http(group) {
            return Box::pin(async { Ok(()) });
        }
        self.call(|reply| Command::Connections(connections::Request::LoadHooks { reply }))
    }

    fn drain_connections(&self, alloc_id: AllocId, grace: Duration) -> BoxFuture<'_, Result<(), NetError>> {
        self.call(move |reply| Command::Connections(connections::Request::Drain { alloc_id, grace, reply }))
    }

    fn set_unresponsive(&self, ids: BTreeSet<AllocId>) -> BoxFuture<'_, Result<(), NetError>> {
        self.call(move |reply| Command::Connections(connections::Request::SetUnresponsive { ids, reply }))
    }

    fn flows(&self, query: FlowQuery) -> BoxFuture<'_, Result<FlowReport, NetError>> {
        self.call(move |reply| Command::Flows { query, reply })
    }

    fn subscribe(&self, query: EventQuery) -> BoxFuture<'_, Result<mpsc::Receiver<RouteEvent>, NetError>> {
        self.call(move |reply| Command::Subscribe { query, reply })
    }

    fn resume(&self, saved: Generation) -> BoxFuture<'_, Result<bool, NetError>> {
        self.call(move |reply| Command::Resume { saved, reply })
    }

    fn set_fences(&self, fences: Fences) -> BoxFuture<'_, Result<(), NetError>> {
        self.call(|reply| Command::SetFences { fences, reply })
    }

    fn attempt_table(&self) -> BoxFuture<'_, Result<AttemptTable, NetError>> {
        self.call(|reply| Command::AttemptTable { reply })
    }

    fn traffic_table(&self) -> BoxFuture<'_, Result<TrafficTable, NetError>> {
        self.call(|reply| Command::TrafficTable { reply })
    }

    fn kernel_ports(&self) -> BoxFuture<'_, Result<BTreeMap<KernelPort, String>, NetError>> {
        self.call(|reply| Command::KernelPorts { reply })
    }

    fn plain_connections(&self) -> BoxFuture<'_, Result<u64, NetError>> {
        self.call(|reply| Command::PlainConnections { reply })
    }

    fn denied_egress(
        &self,
        address: std::net::IpAddr,
    ) -> BoxFuture<'_, Result<Option<std::net::SocketAddr>, NetError>> {
        self.call(move |reply| Command::DeniedEgress { address, reply })
    }

    fn trace(&self, query: TraceQuery) -> BoxFuture<'_, Result<TraceReport, NetError>> {
        self.call(move |reply| Command::Trace { query, reply })
    }
}

/// Removes everything of a node from the kernel: links, maps, namespaces, veths, the overlay address and
/// firewall rules. Restores the forwarding and offload settings that were changed for it. The node's
/// agent must not be running.
pub fn purge(
    node_id: NodeId,
    pin_root: &Path,
    saved_settings: Option<SavedSettingsFile>,
) -> BoxFuture<'_, Result<(), NetError>> {
    Box::pin(async move {
        bpf_loader::detach_all(pin_root, &node_id.to_string())?;
        bpf_loader::remove_http_filters(&node_id.to_string(), bpf_loader::Features::probe());
        let network = netlink::Network::open(node_id)?;
        for existing in network.list().await?.values() {
            network.remove_existing(existing).await?;
        }
        network.remove_overlay_link().await?;
        network.remove_wireguard().await?;
        network.remove_plain_routes().await?;
        // Unlike the guard, the addresses do not say which node they belong to.
        if network.has_pool_guard() {
            network.remove_pool_addresses().await?;
        }
        network.remove_overlay_addresses().await?;
        if let Some(file) = &saved_settings {
            network.restore(&file.load())?;
        }
        uplink::offloads::restore(&network.disabled_offloads().unwrap_or_default());
        network.remove_firewall()?;
        network.limit_transit(&netlink::TransitLinks::new()).await?;
        if let Some(file) = saved_settings {
            file.remove();
        }
        Ok(())
    })
}
