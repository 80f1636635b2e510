//! Whether an allocation fits on a node. The scheduler uses this check when it plans, and the catalog when it
//! applies a plan.

use crate::scheduling::inventory::InventoryUsage;
use ipnet::IpNet;
use model::alloc::resources::{HostPort, demand, demand_of, with_cores};
use model::node::inventory::DYNAMIC_PORTS;
use model::{AllocatedPort, Allocation, Grants, NetworkMode, Node, NodeResources, TaskGroup, VolumeRequest};
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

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
    /// Further ones, for containers in the default network mode. Unlike the others, they limit no placement: the node gets
    /// the blocks for them.
    pub container_addresses: u64,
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
        for alloc in allocs.into_iter().filter(|alloc| alloc.is_live()) {
            usage.add(alloc);
        }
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
        self.container_addresses += container_addresses(alloc);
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
        self.container_addresses = self.container_addresses.saturating_sub(container_addresses(alloc));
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
        exhausted.extend(invalid_grants(node, &self.inventory, group, alloc));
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
    group.ports().iter().filter_map(move |request| {
        let name = request.host_network.as_ref()?;
        match (node.host_network(name), alloc.port(&request.label)) {
            (Some(network), Some(port)) if port.socket_addr(node.address).ip() == network.address => None,
            _ => Some(Exhausted::Network(name.clone())),
        }
    })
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

fn container_addresses(alloc: &Allocation) -> u64 {
    alloc.task_group().map_or(0, |group| group.default_containers().count() as u64)
}

/// How many allocations the node has addresses for: the host addresses of its blocks, except the node's own.
pub fn addresses_of(node: &Node) -> u64 {
    let hosts = |block: &IpNet| {
        let size = 1u64.checked_shl(u32::from(block.max_prefix_len() - block.prefix_len())).unwrap_or(u64::MAX);
        size.saturating_sub(2)
    };
    node.blocks.iter().map(hosts).fold(0, u64::saturating_add).saturating_sub(1)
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

/// Grants and volumes of an allocation that the node does not have or that others use; empty if there are
/// none. The catalog uses this to check the scheduler's choice.
pub fn invalid_grants(node: &Node, usage: &InventoryUsage, group: &TaskGroup, alloc: &Allocation) -> Vec<Exhausted> {
    let none = Grants::default();
    let grants = alloc.grants.as_deref().unwrap_or(&none);
    let slot = alloc.slot;
    let cores = (!cores_are_valid(node, usage, group, grants)).then_some(Exhausted::Cores);
    let devices = (!devices_are_valid(node, usage, group, grants)).then_some(Exhausted::Devices);
    let volumes = group.host_volumes().filter(|volume| !may_mount(node, usage, volume, alloc));
    let volumes = volumes.map(|volume| Exhausted::Volume(volume.source_of(slot)));
    cores.into_iter().chain(devices).chain(volumes).collect()
}

fn cores_are_valid(node: &Node, usage: &InventoryUsage, group: &TaskGroup, grants: &Grants) -> bool {
    // Each task has as many cores as it asks for.
    let mut tasks_with_cores = 0;
    for task in group.tasks.iter().filter(|task| task.resources.cores > 0) {
        if grants.cores_of(&task.name).is_none_or(|cores| cores.len() != task.resources.cores as usize) {
            return false;
        }
        tasks_with_cores += 1;
    }
    if grants.cores.len() != tasks_with_cores {
        return false;
    }

    // Each core is free, and is granted once.
    let mut seen = BTreeSet::new();
    for core in grants.all_cores() {
        let is_free = node.inventory.cores.contains(&core) && !usage.cores.contains(&core);
        if !is_free || !seen.insert(core) {
            return false;
        }
    }
    grants.cpu_mhz == node.core_mhz().saturating_mul(seen.len() as u64)
}

/// Grants must be in the order of the requests.
fn devices_are_valid(node: &Node, usage: &InventoryUsage, group: &TaskGroup, grants: &Grants) -> bool {
    // Each request has its grant, and no grant is left over.
    let mut unmatched = grants.devices.iter();
    for task in &group.tasks {
        for request in &task.devices {
            let Some(granted) = unmatched.next() else { return false };
            if granted.task != task.name
                || granted.units.len() != request.count as usize
                || !granted.device.matches(&request.name)
            {
                return false;
            }
        }
    }
    if unmatched.next().is_some() {
        return false;
    }

    // Each unit is free, and is granted once.
    let mut seen = BTreeSet::new();
    for (device, unit) in grants.all_units() {
        let exists = node.inventory.devices.get(device).is_some_and(|known| known.units.contains(unit));
        if !exists || usage.has_unit(device, unit) || !seen.insert((device, unit)) {
            return false;
        }
    }
    true
}

fn may_mount(node: &Node, usage: &InventoryUsage, volume: &VolumeRequest, alloc: &Allocation) -> bool {
    node.inventory.check_mount(&volume.source_of(alloc.slot), alloc.job_id().namespace(), volume).is_ok()
        && !usage.has_write_conflict(volume, alloc.slot)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: NodeResources = NodeResources { cpu_mhz: 1000, memory_mb: 1000, disk_mb: 1000 };

    fn node() -> Node {
        Node { address: IpAddr::from([10, 77, 0, 11]), resources: CAPACITY, version: String::new(), ..fixtures::node() }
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
