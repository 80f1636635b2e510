//! Input of a compilation: the pushed routing, and what this node knows about itself and its
//! neighbours.

use crate::tags::KernelPort;
use imbl::OrdMap;
use ipnet::IpNet;
use model::{AllocId, AllocatedPort, ConnectRules, NodeId, RoutingSnapshot, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A MAC address.
pub type Mac = [u8; 6];

#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    pub node_id: NodeId,
    /// Current time, for grace periods.
    pub now: Timestamp,
    pub routing: RoutingSnapshot,
    /// Which services may connect to which. `None` until a server has sent the intentions; the maps then keep theirs.
    pub rules: Option<Arc<ConnectRules>>,
    /// `None` for a node without an uplink: no tunnels, kernel ports or host ports.
    pub uplink: Option<Uplink>,
    /// The node's own address in the overlay.
    pub overlay_address: Option<IpAddr>,
    /// Local allocations with a network namespace, by address.
    pub endpoints: BTreeMap<IpAddr, LocalEndpoint>,
    /// MAC address of the next hop towards each node, if known.
    pub neighbours: OrdMap<IpAddr, Mac>,
    /// Nodes whose allocations are reached by direct routes; `None` if all traffic uses tunnels.
    pub routed: Option<Arc<BTreeSet<IpAddr>>>,
    /// [`crate::update`] does not look for changes of these.
    pub shortcuts: Vec<SlotShortcut>,
}

/// A port of the ingress at which local instances have connections from a load balancer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotShortcut {
    pub port: u16,
    pub service: String,
    /// The load balancer's addresses.
    pub clients: Vec<IpNet>,
    pub instances: Vec<SlotInstance>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotInstance {
    pub address: std::net::SocketAddrV4,
    pub network: model::InstanceNetwork,
    /// Whether it gets new connections.
    pub takes_connections: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uplink {
    pub address: IpAddr,
    /// Additional addresses at which clients reach the node.
    pub secondary_addresses: BTreeSet<Ipv4Addr>,
    /// Addresses of host networks other than `address`, on any interface. Only host ports of their own networks
    /// are served there.
    pub network_addresses: BTreeSet<Ipv4Addr>,
    /// The IPv6 address at which clients reach the node, if it has one.
    pub address_ipv6: Option<Ipv6Addr>,
    /// Additional ones. Empty if the overlay has no IPv6.
    pub secondary_addresses_ipv6: BTreeSet<Ipv6Addr>,
    /// Those of the additional addresses that belong to further interfaces. They have kernel ports, but no host ports.
    pub kernel_port_addresses: BTreeSet<IpAddr>,
    /// The machine's addresses that have no kernel ports, with their interfaces.
    pub closed_addresses: BTreeMap<IpAddr, String>,
    /// Random hash seed. It must not change while the kernel remembers flows.
    pub seed: u64,
    pub ifindex: u32,
    pub mac: Mac,
    pub mtu: u16,
    /// How many bytes of each node's MTU the encryption of tunnels takes; zero without encryption.
    pub encryption_overhead: u16,
    /// Ports that the node itself listens on, which no route can take.
    pub reserved_ports: BTreeSet<KernelPort>,
    /// Ports withheld from jobs: tags cannot open them, but an allocation that already has one keeps it.
    pub withheld_ports: Vec<RangeInclusive<u16>>,
    /// Ports on which other programs listened before any tag asked for them, with the node's address at which they do.
    pub held_ports: BTreeSet<(IpAddr, KernelPort)>,
    /// Ports on which programs listen at a single IPv6 address. If it is one of this node's, no route gets the port
    /// there.
    pub held_ipv6: BTreeSet<(Ipv6Addr, KernelPort)>,
    /// Former host ports, at which a kernel port refuses nodes with outdated routes; see [`crate::Fences::contested`].
    pub fenced_ports: BTreeSet<std::net::SocketAddrV4>,
    /// Clients that may reach virtual addresses through the uplink, besides the overlay and its nodes.
    pub vip_clients: Vec<IpNet>,
    /// Interface to which packets are sent for fragmentation before the tunnel; zero if there is none, and
    /// such packets are refused.
    pub host_veth: u32,
    /// Peer of `host_veth`, through which the node's own packets enter the overlay; zero if there is none.
    pub host_veth_peer: u32,
    /// Whether this node's instances reply through the entry node even if their service asks for direct replies.
    pub no_direct_replies: bool,
}

impl Uplink {
    /// A placeholder uplink for a node that no other machine reaches. Kernel ports and host ports are served at
    /// `address` by the socket hooks alone; the packet programs stay idle.
    pub fn without_interface(address: IpAddr) -> Self {
        Self {
            address,
            secondary_addresses: BTreeSet::new(),
            network_addresses: BTreeSet::new(),
            address_ipv6: None,
            secondary_addresses_ipv6: BTreeSet::new(),
            kernel_port_addresses: BTreeSet::new(),
            closed_addresses: BTreeMap::new(),
            seed: 0,
            ifindex: 0,
            mac: Mac::default(),
            mtu: 0,
            encryption_overhead: 0,
            reserved_ports: BTreeSet::new(),
            withheld_ports: Vec::new(),
            held_ports: BTreeSet::new(),
            held_ipv6: BTreeSet::new(),
            fenced_ports: BTreeSet::new(),
            vip_clients: Vec::new(),
            host_veth: 0,
            host_veth_peer: 0,
            no_direct_replies: false,
        }
    }

    pub(crate) fn has_interface(&self) -> bool {
        self.ifindex != 0
    }
}

/// The veth of a local allocation, and its host ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalEndpoint {
    pub alloc_id: AllocId,
    /// Index of the host side.
    pub ifindex: u32,
    /// MAC address of the allocation's side.
    pub mac: Mac,
    /// MAC address of the host side.
    pub host_mac: Mac,
    pub ports: Vec<AllocatedPort>,
    /// The allowlists of its services, by the allocation's port, as far as the routing does not list those
    /// services' instances. [`EVERY_PORT`](model::EVERY_PORT) stands for all ports.
    pub allow: Vec<(u16, Vec<IpNet>)>,
}
