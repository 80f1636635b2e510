//! Whether an allocation fits on a node. The scheduler uses this check when it plans, and the catalog when it
//! applies a plan.

use crate::alloc::{AllocatedPort, Allocation};
use crate::job::{NetworkMode, PortRequest, TaskGroup};
use crate::node::inventory::{self, InventoryUsage};
use crate::node::{Node, NodeResources};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// Node ports that the scheduler assigns dynamically, unless the node's configuration names another range.
pub const DYNAMIC_PORTS: RangeInclusive<u16> = 20_000..=32_000;

/// A port of a node with its address, which is `None` for the node's own.
pub type HostPort = (Option<IpAddr>, u16);

/// Resources of a node that allocations use.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Usage {
    pub resources: NodeResources,
    /// Ports in use at the node's own address.
    pub ports: BTreeSet<u16>,
    /// How many of `ports` lie in [`DYNAMIC_PORTS`].
    pub dynamic_ports: usize,
    /// Ports in use at addresses of host networks.
    pub network_ports: BTreeSet<(IpAddr, u16)>,
    /// Addresses from the node's blocks: one per allocation with network mode `bridge`.
    pub addresses: u64,
    /// Cores, devices and volumes in use.
    pub inventory: InventoryUsage,
}

/// A resource that a node has too little of.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exhausted {
    Cpu,
    Memory,
    Disk,
    Port(u16),
    DynamicPorts,
    /// A host network that the node no longer has at the address that was chosen.
    Network(String),
    Addresses,
    Cores,
    Devices,
    /// The volume's name on the node. Another allocation writes to it, and one of the two wants to be the only
    /// writer.
    Volume(String),
}

impl Usage {
    /// The usage of the live allocations among `allocs`. One that is to stop counts until it has terminated.
    pub fn of<'a>(allocs: impl IntoIterator<Item = &'a Allocation>) -> Self {
        let mut usage = Usage::default();
        allocs.into_iter().filter(|alloc| alloc.is_live()).for_each(|alloc| usage.add(alloc));
        usage
    }

    pub fn add(&mut self, alloc: &Allocation) {
        self.resources = self.resources.plus(demand_of(alloc));
        for port in &alloc.ports {
            if let Some(address) = port.address {
                self.network_ports.insert((address, port.host_port));
                continue;
            }
            let is_new = self.ports.insert(port.host_port) && DYNAMIC_PORTS.contains(&port.host_port);
            self.dynamic_ports += usize::from(is_new);
        }
        self.addresses += u64::from(alloc.task_group().is_some_and(needs_address));
        self.inventory.add(alloc);
    }

    /// Removes what [`Usage::add`] of the same allocation added.
    pub fn remove(&mut self, alloc: &Allocation) {
        let share = demand_of(alloc);
        self.resources = self.resources.minus(share);
        for port in &alloc.ports {
            if let Some(address) = port.address {
                self.network_ports.remove(&(address, port.host_port));
                continue;
            }
            let was_used = self.ports.remove(&port.host_port) && DYNAMIC_PORTS.contains(&port.host_port);
            self.dynamic_ports -= usize::from(was_used);
        }
        let addresses = u64::from(alloc.task_group().is_some_and(needs_address));
        self.addresses = self.addresses.saturating_sub(addresses);
        self.inventory.remove(alloc);
    }

    pub fn has_port(&self, (address, port): HostPort) -> bool {
        match address {
            None => self.ports.contains(&port),
            Some(address) => self.network_ports.contains(&(address, port)),
        }
    }

    /// Reports an exhausted resource if the node's blocks have no address left for another allocation of the
    /// group.
    pub fn addresses_exhausted(&self, node: &Node, group: &TaskGroup) -> Option<Exhausted> {
        (needs_address(group) && self.addresses >= addresses_of(node)).then_some(Exhausted::Addresses)
    }

    /// The resources in which `demand` and `ports` do not fit on the node beside this usage. Empty if they fit.
    pub fn exhausted_by(&self, node: &Node, demand: NodeResources, ports: &[HostPort]) -> Vec<Exhausted> {
        exceeded(self.resources.plus(demand), node.resources).chain(self.port_collisions(node, ports)).collect()
    }

    /// Everything that keeps the allocation from fitting on the node beside this usage. Empty if it fits.
    pub fn exhausted_by_alloc(&self, node: &Node, group: &TaskGroup, alloc: &Allocation) -> Vec<Exhausted> {
        let ports: Vec<HostPort> = alloc.ports.iter().map(AllocatedPort::as_host_port).collect();
        let mut exhausted = self.exhausted_by(node, with_cores(demand(group), alloc), &ports);
        exhausted.extend(changed_host_networks(node, group, alloc));
        exhausted.extend(self.addresses_exhausted(node, group));
        exhausted.extend(inventory::invalid_grants(node, &self.inventory, group, alloc));
        exhausted
    }

    fn port_collisions(&self, node: &Node, ports: &[HostPort]) -> impl Iterator<Item = Exhausted> {
        let mut requested = BTreeSet::new();
        let is_taken = |port: HostPort| self.has_port(port) || node.ports_at(port.0).is_reserved(port.1);
        let taken = ports.iter().filter(move |port| !requested.insert(**port) || is_taken(**port));
        taken.map(|(_, port)| Exhausted::Port(*port)).collect::<Vec<_>>().into_iter()
    }
}

/// Host networks that the node does not have at the addresses which the allocation's ports are to have.
fn changed_host_networks(node: &Node, group: &TaskGroup, alloc: &Allocation) -> impl Iterator<Item = Exhausted> {
    let named = group.ports().iter().filter_map(|port| Some((port, port.host_network.as_ref()?)));
    let is_there = |port: &PortRequest, name: &String| {
        let network = node.host_network(name);
        network.is_some_and(|network| {
            alloc.port(&port.label).is_some_and(|port| port.socket_addr(node.address).ip() == network.address)
        })
    };
    named.filter(move |(port, name)| !is_there(port, name)).map(|(_, name)| Exhausted::Network(name.clone()))
}

/// The resources in which `total` exceeds `capacity`.
pub fn exceeded(total: NodeResources, capacity: NodeResources) -> impl Iterator<Item = Exhausted> {
    let over = [
        (total.cpu_mhz > capacity.cpu_mhz, Exhausted::Cpu),
        (total.memory_mb > capacity.memory_mb, Exhausted::Memory),
        (total.disk_mb > capacity.disk_mb, Exhausted::Disk),
    ];
    over.into_iter().filter(|(over, _)| *over).map(|(_, dimension)| dimension)
}

/// Whether allocations of the group get an address from their node's blocks.
pub fn needs_address(group: &TaskGroup) -> bool {
    group.network_mode() == NetworkMode::Bridge
}

/// How many allocations the node has addresses for: the host addresses of its blocks, except the node's own.
pub fn addresses_of(node: &Node) -> u64 {
    let hosts = |block: &IpNet| {
        let size = 1u64.checked_shl(u32::from(block.max_prefix_len() - block.prefix_len())).unwrap_or(u64::MAX);
        size.saturating_sub(2)
    };
    node.blocks.iter().map(hosts).fold(0, u64::saturating_add).saturating_sub(1)
}

/// What one allocation of the group uses. Cores of its own are left out, as their capacity depends on the
/// node.
pub fn demand(group: &TaskGroup) -> NodeResources {
    let resources = group.resources();
    NodeResources { cpu_mhz: resources.cpu_mhz, memory_mb: resources.memory_mb, disk_mb: group.disk_mb }
}

/// What the allocation uses, according to the job that it was placed for and the cores that it was given.
pub fn demand_of(alloc: &Allocation) -> NodeResources {
    with_cores(alloc.task_group().map(demand).unwrap_or_default(), alloc)
}

fn with_cores(shared: NodeResources, alloc: &Allocation) -> NodeResources {
    match &alloc.grants {
        Some(grants) => NodeResources { cpu_mhz: shared.cpu_mhz.saturating_add(grants.cpu_mhz), ..shared },
        None => shared,
    }
}

/// Everything that keeps `alloc` from fitting on `node` beside `others`. Empty if it fits.
pub fn misfits<'a>(
    node: &Node,
    others: impl IntoIterator<Item = &'a Allocation>,
    alloc: &Allocation,
) -> Vec<Exhausted> {
    let usage = Usage::of(others);
    alloc.task_group().map(|group| usage.exhausted_by_alloc(node, group, alloc)).unwrap_or_default()
}

impl NodeResources {
    pub fn fits_in(self, capacity: NodeResources) -> bool {
        self.cpu_mhz <= capacity.cpu_mhz && self.memory_mb <= capacity.memory_mb && self.disk_mb <= capacity.disk_mb
    }

    /// The difference; zero where `other` is larger.
    pub fn minus(self, other: NodeResources) -> NodeResources {
        NodeResources {
            cpu_mhz: self.cpu_mhz.saturating_sub(other.cpu_mhz),
            memory_mb: self.memory_mb.saturating_sub(other.memory_mb),
            disk_mb: self.disk_mb.saturating_sub(other.disk_mb),
        }
    }

    pub fn plus(self, other: NodeResources) -> NodeResources {
        NodeResources {
            cpu_mhz: self.cpu_mhz.saturating_add(other.cpu_mhz),
            memory_mb: self.memory_mb.saturating_add(other.memory_mb),
            disk_mb: self.disk_mb.saturating_add(other.disk_mb),
        }
    }
}

impl fmt::Display for Exhausted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exhausted::Cpu => f.write_str("cpu"),
            Exhausted::Memory => f.write_str("memory"),
            Exhausted::Disk => f.write_str("disk"),
            Exhausted::Port(port) => write!(f, "network: port {port}"),
            Exhausted::DynamicPorts => f.write_str("network: dynamic ports"),
            Exhausted::Network(name) => write!(f, "network: host network {name:?} has changed"),
            Exhausted::Addresses => f.write_str("network: addresses exhausted"),
            Exhausted::Cores => f.write_str("cores"),
            Exhausted::Devices => f.write_str("devices"),
            Exhausted::Volume(name) => write!(f, "volume {name}: writers"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, Index, NodeId};
    use crate::node::{Eligibility, NodeStatus};
    use crate::time::Timestamp;

    const CAPACITY: NodeResources = NodeResources { cpu_mhz: 1000, memory_mb: 1000, disk_mb: 1000 };

    fn node() -> Node {
        Node {
            id: NodeId::from_random(1),
            name: "n1".to_owned(),
            datacenter: "dc1".to_owned(),
            pool: "default".to_owned(),
            class: String::new(),
            address: IpAddr::from([10, 77, 0, 11]),
            attributes: Default::default(),
            meta: Default::default(),
            resources: CAPACITY,
            inventory: Default::default(),
            drivers: Default::default(),
            status: NodeStatus::Ready,
            eligibility: Eligibility::Eligible,
            drain: None,
            last_drain: None,
            events: Vec::new(),
            epoch: Epoch(1),
            blocks: Vec::new(),
            version: String::new(),
            status_changed_at: Timestamp::NEVER,
            created_at_index: Index(0),
            modified_at_index: Index(0),
        }
    }

    #[track_caller]
    fn check(used: (u64, u64, u64), ports: &[u16], expected: &[&str]) {
        let resources = NodeResources { cpu_mhz: used.0, memory_mb: used.1, disk_mb: used.2 };
        let usage = Usage { resources, ports: [80, 20_000].into(), ..Usage::default() };
        let demand = NodeResources { cpu_mhz: 400, memory_mb: 400, disk_mb: 400 };
        let ports: Vec<HostPort> = ports.iter().map(|port| (None, *port)).collect();
        let exhausted: Vec<String> =
            usage.exhausted_by(&node(), demand, &ports).iter().map(Exhausted::to_string).collect();
        assert_eq!(exhausted, expected);
    }

    #[test]
    fn every_exhausted_dimension_is_reported() {
        check((600, 600, 600), &[], &[]);
        check((601, 600, 600), &[], &["cpu"]);
        check((600, 700, u64::MAX), &[443], &["memory", "disk"]);
        check((0, 0, 0), &[80, 443, 20_000], &["network: port 80", "network: port 20000"]);
    }

    #[test]
    fn a_block_has_an_address_for_every_host_but_the_node() {
        let with =
            |blocks: &[&str]| Node { blocks: blocks.iter().map(|block| block.parse().unwrap()).collect(), ..node() };
        assert_eq!(addresses_of(&with(&["10.64.0.0/26"])), 61);
        assert_eq!(addresses_of(&with(&["10.64.0.0/26", "10.64.1.0/26"])), 123);
        assert_eq!(addresses_of(&with(&[])), 0);
        assert_eq!(addresses_of(&with(&["10.64.0.0/31", "10.64.0.8/32"])), 0);
        assert_eq!(addresses_of(&with(&["fd00::/48"])), u64::MAX - 3);
    }

    #[test]
    fn a_reserved_port_is_never_assigned() {
        let mut node = node();
        node.inventory.ports.reserved = vec![8000..=8100];
        let exhausted = Usage::default().exhausted_by(&node, NodeResources::default(), &[(None, 7999), (None, 8080)]);
        assert_eq!(exhausted, [Exhausted::Port(8080)]);
    }

    #[test]
    fn a_port_requested_twice_never_fits() {
        check((0, 0, 0), &[443, 443], &["network: port 443"]);
    }
}
