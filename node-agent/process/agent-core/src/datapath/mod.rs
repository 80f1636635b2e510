//! The data path as the rest of the agent sees it, so that everything else can run and be tested
//! without one.

mod error;

pub use error::NetError;

use bpf_loader::{AttemptTable, TrafficTable};
use dataplane::{Fences, KernelPort};
use futures::future::BoxFuture;
use model::{AllocId, AllocatedPort, DnsConfig, Generation, PortGuard, RoutingSnapshot, TaskGroup};
use nomad_api::routes::{EventQuery, FlowQuery, FlowReport, RouteEvent, RouteReport, TraceQuery, TraceReport};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// UDP port of the tunnels between nodes (Geneve).
pub const TUNNEL_PORT: u16 = 6081;
/// UDP port of their overlay addresses at which agents tell each other of failures.
pub const PEER_PORT: u16 = 6084;
/// Size of the tunnel headers: outer Ethernet, IPv4, UDP, Geneve and its option.
pub const TUNNEL_OVERHEAD: u32 = 62;
/// What to do about NAT between nodes.
pub const NAT_ADVICE: &str = "the overlay cannot cross NAT, so give the nodes on each side their own `client.network`, and \
                              connect these with gateways (`client.gateway`)";
/// The UDP port at which nodes that use WireGuard exchange packets. Its usual one is left to the operator's own.
pub const WIREGUARD_PORT: u16 = 6082;
/// The node's meta value that holds its public WireGuard key, because the routing carries meta to every node.
pub const WIREGUARD_META_KEY: &str = "unique.wireguard.public_key";

/// The MTU that a node and its peers work with: its uplink's, or less, so that each reply out of the tunnel also fits its
/// further interfaces with kernel ports.
pub fn node_mtu(uplink: u32, further: impl Iterator<Item = u32>) -> u32 {
    further.map(|mtu| mtu.saturating_add(TUNNEL_OVERHEAD)).fold(uplink, u32::min)
}

/// An allocation's network. All fields are empty in host mode, all but `netns` in mode
/// `none`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllocNetwork {
    pub netns: Option<PathBuf>,
    pub address: Option<IpAddr>,
    pub resolver: Option<IpAddr>,
    /// DNS settings from the network's CNI plugins.
    pub dns: Option<DnsConfig>,
}

/// What an allocation in bridge mode, or a container in the default mode, needs from its network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkRequest {
    /// `None` if the network is that of a whole allocation.
    pub container: Option<TaskContainer>,
    /// That of the job, unless it is `default`.
    pub namespace: Option<String>,
    pub job: Option<model::JobId>,
    pub ports: Vec<AllocatedPort>,
    /// Do not redirect the allocation's sockets to service instances when they connect; balance each packet
    /// instead.
    pub disable_socket_lb: bool,
    /// The ports whose clients are checked against intentions.
    pub guards: Vec<PortGuard>,
    /// `None`: it may reach everything.
    pub egress: Option<model::EgressPolicy>,
    /// The address that the agent has recorded for it. It keeps that one, whatever the kernel still has.
    pub address: Option<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskContainer {
    pub alloc_id: AllocId,
    pub task: String,
    /// One of its services has all ports of a virtual address, so other nodes reach those that it does not publish.
    pub serves_every_port: bool,
    pub has_ipv6: bool,
}

pub type OpenPorts = Arc<BTreeSet<KernelPort>>;

/// The clients that `mesh.allow` lists, by port.
pub type PortAllowlists = BTreeMap<u16, Vec<ipnet::IpNet>>;

/// What an allocation's services need of intentions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnServices {
    None,
    Unguarded,
    /// One of those in this network asks for intentions.
    Guarded,
}

/// Operations of the data path. Errors appear in task events or in the log.
pub trait DataPath: Send + Sync {
    /// Resolves when the data path is ready, or with the reason why it never will be. Requests made before
    /// wait for it.
    fn attached(&self) -> BoxFuture<'_, Result<(), Arc<NetError>>> {
        Box::pin(async { Ok(()) })
    }
    /// Resolves, with the reason, when the data path has failed for good.
    fn failed(&self) -> BoxFuture<'_, Arc<NetError>> {
        Box::pin(std::future::pending())
    }
    /// A message while the data path does not get to its requests.
    fn stall(&self) -> Option<String> {
        None
    }
    /// Creates the network of an allocation in bridge mode or of a container, or adopts the existing one. `id` is one of
    /// [`model::Allocation::network_ids`], here and wherever a network is named.
    fn create_network(&self, id: AllocId, request: NetworkRequest) -> BoxFuture<'_, Result<AllocNetwork, NetError>>;
    /// Creates a namespace with only a loopback interface, for an allocation in mode `none`, or adopts the
    /// existing one.
    fn create_netns(&self, id: AllocId) -> BoxFuture<'_, Result<AllocNetwork, NetError>>;
    /// Lets processes in this network namespace reach services by name and port. Used for containers in
    /// their engine's own network.
    fn add_container_netns(&self, _netns: PathBuf) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }
    /// Makes DNS answer the queries from this address for the allocation's namespace, until its network is removed. The
    /// address of a network that was created here needs no such call.
    fn add_dns_client(
        &self,
        _id: AllocId,
        _address: IpAddr,
        _namespace: String,
    ) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }
    /// Waits until intentions are enforced for the allocation, as a client and for its own services. Returns at once if
    /// no caller in the cluster can be refused.
    fn wait_for_intentions(&self, _id: AllocId, _services: OwnServices) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }
    /// Applies allowlists to ports of an allocation in the node's network before the routing lists its instances, and until its
    /// network is removed.
    fn restrict_ports(&self, _id: AllocId, _lists: PortAllowlists) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }
    fn remove_network(&self, id: AllocId) -> BoxFuture<'_, Result<(), NetError>>;
    /// Removes all networks except these.
    fn retain_networks(&self, ids: Vec<AllocId>) -> BoxFuture<'_, Result<(), NetError>>;
    /// Replaces the routing. Snapshots are complete, so only the newest one matters.
    fn set_routing(&self, routing: RoutingSnapshot) -> BoxFuture<'_, Result<(), NetError>>;
    /// Whether the maps that an earlier agent has left were compiled from this generation, so that the saved routing may be
    /// set without a server.
    fn resume(&self, _saved: Generation) -> BoxFuture<'_, Result<bool, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }
    fn set_fences(&self, _fences: Fences) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }
    /// The kernel's table of handshakes that have not completed.
    fn attempt_table(&self) -> BoxFuture<'_, Result<AttemptTable, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }
    /// What the kernel's maps contain now, with their counters.
    fn report(&self) -> BoxFuture<'_, Result<RouteReport, NetError>>;
    /// Adds to a report how many connections the instances hold, which requires querying their nodes.
    fn count_connections(&self, report: RouteReport) -> BoxFuture<'_, Result<RouteReport, NetError>> {
        Box::pin(async { Ok(report) })
    }
    /// Waits until the node can follow the HTTP connections of this group's instances. Returns at once if it declares no
    /// HTTP.
    fn prepare_connections(&self, _group: &TaskGroup) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }
    /// Waits until clients' HTTP connections have left the allocation's draining instances, or their `drain_timeout`
    /// and then `grace` have passed. Returns at once if it declares no HTTP.
    fn drain_connections(&self, _id: AllocId, _grace: Duration) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }
    /// Names the allocations and registered services that have a check which times out. Their critical HTTP instances
    /// lose their idle connections.
    fn set_unresponsive(&self, _ids: BTreeSet<AllocId>) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }
    /// Like `report`, for the maps as an earlier agent has left them. `names` is a routing that this node had then.
    fn report_adopted(&self, _names: RoutingSnapshot) -> BoxFuture<'_, Result<RouteReport, NetError>> {
        self.report()
    }
    /// Lists flows to this node's backends.
    fn flows(&self, _query: FlowQuery) -> BoxFuture<'_, Result<FlowReport, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }
    /// Reports what happens to packets from now on, until the receiver is dropped.
    fn subscribe(&self, _query: EventQuery) -> BoxFuture<'_, Result<mpsc::Receiver<RouteEvent>, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }
    /// The kernel's counters by caller, service and instance.
    fn traffic_table(&self) -> BoxFuture<'_, Result<TrafficTable, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }
    /// The service that has each kernel port.
    fn kernel_ports(&self) -> BoxFuture<'_, Result<BTreeMap<KernelPort, String>, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }
    /// Follows the ports at the node's own address that the kernel serves. `None` until the data path is attached.
    fn watch_open_ports(&self) -> watch::Receiver<Option<OpenPorts>> {
        watch::channel(Some(OpenPorts::default())).1
    }
    /// The number of open plain connections from other nodes to this node's ports in the service mesh. It takes a
    /// millisecond or more for each port.
    fn plain_connections(&self) -> BoxFuture<'_, Result<u64, NetError>> {
        Box::pin(async { Ok(0) })
    }
    /// The destination that an egress policy last denied to the allocation at this address, if that was recently.
    fn denied_egress(&self, _address: IpAddr) -> BoxFuture<'_, Result<Option<SocketAddr>, NetError>> {
        Box::pin(async { Ok(None) })
    }
    /// The counters of a DNS resolver in this process.
    fn dns_stats(&self) -> Option<resolver::Stats> {
        None
    }
    /// Predicts what the data path would do with a packet.
    fn trace(&self, _query: TraceQuery) -> BoxFuture<'_, Result<TraceReport, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }
}
