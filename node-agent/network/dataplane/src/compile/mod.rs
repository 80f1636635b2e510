//! Compiles a snapshot to a map image.
//!
//! A service's virtual address (VIP), a kernel port and a mapped host port are all frontends: a destination
//! address with a ring of backends. An instance that must not get new flows is removed from the rings
//! but keeps its backend entry, so that its existing flows continue.

mod adopted;
mod backends;
mod families;
mod frontends;
mod kernel_ports;
mod peers;
mod placements;
mod ports;
mod remote_ports;
mod slots;
mod update;

pub use kernel_ports::pool_service;
pub(crate) use ports::HOST_PORT;
pub use update::{Changes, update};

use crate::image::{MAPPED_LEN, MapImage};
use crate::indices::{BackendKey, IdAllocator, Indices, Table, TableFull};
use crate::intentions::{EnforcedIntentions, Intentions};
use crate::problem::{RouteProblem, RouteProblemKind};
use crate::routes::{BackendRoute, FrontendRoute, FrontendSource, ServiceRoutes};
use crate::snapshot::{Snapshot, Uplink};
use crate::tags::{self, KernelPort, Proto};
use abi::{Be16, Be32, Ip6, Source, VipKey, VipValue};
use ipnet::IpNet;
use model::{
    Balancing, EVERY_PORT, Families, Health, Instance, InstanceNetwork, NodeId, RoutedService, Timestamp, VipPort,
    namespace,
};
use peers::Peers;
use placements::Placements;
pub use ports::ForwardedPort;
use ports::{Allowlists, HostPorts};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// The intended content of a node's maps, the problems found, and the routes by service for reports.
#[derive(Clone, Debug, PartialEq)]
pub struct Compilation {
    /// Contains the image ([`Indices::image`]), and is the starting point of the next compilation.
    pub indices: Indices,
    /// Sorted by name.
    pub services: Vec<ServiceRoutes>,
    pub problems: Vec<RouteProblem>,
    /// Host ports of this node's allocations, by the allocation's address.
    host_ports: BTreeMap<IpAddr, HostPorts>,
    kernel_ports: BTreeMap<VipKey, PortOwner>,
    allowlists: Allowlists,
    /// Services whose flows this node may source-NAT.
    snat_services: BTreeSet<String>,
    /// Services that share a host port of another node. Only a full compilation hands its frontend from one to another.
    sharing_services: BTreeSet<String>,
    /// Times at which services have to be compiled again although nothing has changed, because a slow start
    /// progresses.
    next_changes: BTreeMap<String, Timestamp>,
    peers: Peers,
    placements: Placements,
}

impl Compilation {
    /// Services that have to be compiled again now.
    pub fn due(&self, now: Timestamp) -> impl Iterator<Item = &str> {
        self.next_changes.iter().filter(move |(_, at)| **at <= now).map(|(service, _)| service.as_str())
    }

    pub fn image(&self) -> &MapImage {
        self.indices.image()
    }

    /// Whether it is known which services may connect to which, or nobody needs to know.
    pub fn knows_intentions(&self) -> bool {
        self.indices.intentions.is_known()
    }

    /// Whether intentions protect a port of this address.
    pub fn protects_any_at(&self, address: IpAddr) -> bool {
        self.indices.intentions.protects_any_at(address)
    }

    /// A copy of what the maps say about the ports that intentions protect.
    pub fn enforced_intentions(&self) -> EnforcedIntentions {
        EnforcedIntentions { workloads: self.image().workloads.clone(), verdicts: self.image().intentions.clone() }
    }

    /// Ports of the node that are frontends, for either protocol, and the source ports for flows to external backends,
    /// from `external_port_min` on. They must be reserved, because the kernel may be configured to use any port for the
    /// node's own connections.
    pub fn node_ports(&self, external_port_min: u16) -> BTreeSet<u16> {
        let of_allocs = self.host_ports.values().flat_map(HostPorts::numbers);
        let for_snat = (!self.snat_services.is_empty()).then_some(external_port_min..=u16::MAX);
        let of_services = self.kernel_ports.keys().map(|key| key.port.get());
        of_services.chain(of_allocs).chain(for_snat.into_iter().flatten()).collect()
    }

    /// The service that has each kernel port at the node's own addresses.
    pub fn kernel_port_services(&self) -> BTreeMap<KernelPort, String> {
        let port = |frontend_key: &VipKey| KernelPort {
            port: frontend_key.port.get(),
            proto: if frontend_key.proto == abi::PROTO_UDP { Proto::Udp } else { Proto::Tcp },
        };
        let is_from_pool = |key| self.image().vips.get(key).is_some_and(|vip| vip.flags & abi::VIP_POOL_ADDR != 0);
        let own = self.kernel_ports.iter().filter(|(frontend_key, _)| !is_from_pool(*frontend_key));
        own.map(|(frontend_key, owner)| (port(frontend_key), owner.service.clone())).collect()
    }

    /// All frontends of a service, including host ports that forward directly to one of its instances on this
    /// node.
    pub fn frontends_of<'a>(&'a self, service: &'a ServiceRoutes) -> impl Iterator<Item = &'a FrontendRoute> {
        let ports = |backend: &'a BackendRoute| Some(self.host_ports.get(&backend.address)?.to(backend));
        service.frontends.iter().chain(service.backends.iter().filter_map(ports).flatten())
    }

    /// The ids under which the kernel counts an instance's traffic: its own, and that of its host port on this node.
    pub fn counter_ids(&self, backend: &BackendRoute) -> impl Iterator<Item = u32> {
        let leads_there = |id: &u32| {
            let entry = self.image().backends.get(id);
            entry.is_some_and(|entry| entry.port.get() == backend.port && entry.proto == backend.proto.number())
        };
        let of_host_port =
            self.host_ports.get(&backend.address).and_then(|ports| ports.backends.iter().copied().find(leads_there));
        [backend.id].into_iter().chain(of_host_port)
    }
}

pub fn compile(snapshot: &Snapshot, before: &Indices) -> Compilation {
    let mut compiler = Compiler::new(snapshot, before);
    compiler.add_uplink();
    compiler.add_vip_clients();
    compiler.add_nodes();
    compiler.intentions.update(snapshot);
    compiler.add_intentions(before);

    // The order matters: backends need their nodes' indices, and host ports depend on the intentions and on the
    // services' kernel ports and allowlists.
    compiler.add_services();
    for (address, endpoint) in &snapshot.endpoints {
        compiler.add_endpoint(*address, endpoint);
    }
    for shortcut in &snapshot.shortcuts {
        compiler.add_shortcut(shortcut);
    }
    compiler.count_overflow();

    let Compiler {
        image,
        assigner,
        intentions,
        problems,
        services,
        host_ports,
        kernel_ports,
        allowlists,
        snat_services,
        sharing_services,
        next_changes,
        peers,
        ..
    } = compiler;
    let indices = assigner.finish(image, intentions);
    Compilation {
        indices,
        services,
        problems,
        host_ports,
        kernel_ports,
        allowlists,
        snat_services,
        sharing_services,
        next_changes,
        peers,
        placements: Placements::of(&snapshot.routing.services),
    }
}

struct Compiler<'a> {
    snapshot: &'a Snapshot,
    image: MapImage,
    assigner: IdAllocator<'a>,
    intentions: Intentions,
    peers: Peers,
    problems: Vec<RouteProblem>,
    services: Vec<ServiceRoutes>,
    host_ports: BTreeMap<IpAddr, HostPorts>,
    kernel_ports: BTreeMap<VipKey, PortOwner>,
    allowlists: Allowlists,
    snat_services: BTreeSet<String>,
    sharing_services: BTreeSet<String>,
    /// The service that has each virtual address and port, so that another one cannot take it over.
    vip_owners: BTreeMap<VipKey, String>,
    /// Frontend keys of the service or allocation that is being added, with their rings.
    pending_keys: Vec<(VipKey, u32)>,
    /// Number of entries that did not fit, by table.
    overflow: BTreeMap<Table, u32>,
    next_changes: BTreeMap<String, Timestamp>,
}

/// An instance that has an entry in the backend map.
struct Placed<'a> {
    instance: &'a Instance,
    key: BackendKey,
    id: u32,
    proto: Proto,
}

/// The service that has a kernel port, and its allocations.
#[derive(Clone, Debug, PartialEq)]
struct PortOwner {
    service: String,
    allocs: BTreeSet<model::AllocId>,
}

impl<'a> Compiler<'a> {
    fn new(snapshot: &'a Snapshot, before: &'a Indices) -> Self {
        Self {
            snapshot,
            image: MapImage::default(),
            assigner: IdAllocator::new(before, snapshot.now),
            intentions: before.intentions.clone(),
            peers: Peers::default(),
            problems: Vec::new(),
            services: Vec::new(),
            host_ports: BTreeMap::new(),
            kernel_ports: BTreeMap::new(),
            allowlists: Allowlists::default(),
            snat_services: BTreeSet::new(),
            sharing_services: BTreeSet::new(),
            vip_owners: BTreeMap::new(),
            pending_keys: Vec::new(),
            overflow: BTreeMap::new(),
            next_changes: BTreeMap::new(),
        }
    }

    fn add_uplink(&mut self) {
        let routing = &self.snapshot.routing;

        // The IPv6 prefix is needed even without an uplink, because the socket programs read it.
        let ipv6_prefix = routing.ipv6_prefix.map(|prefix| prefix.network().addr().into()).unwrap_or_default();
        self.image.uplink = abi::Uplink { ipv6_prefix, ..abi::Uplink::default() };
        let Some(uplink) = &self.snapshot.uplink else { return };
        let Some(addr) = be32(uplink.address) else { return };

        // The maps' keys are IPv4 addresses, so secondary IPv6 addresses and those from pools get surrogates.
        let from_pools = routing.addresses.assigned.keys().filter_map(|address| match address {
            IpAddr::V6(address) if routing.ipv6_prefix.is_some() => Some(address),
            _ => None,
        });
        let external = uplink.secondary_addresses_ipv6.iter().chain(from_pools).map(|address| Ip6::from(*address));
        self.image.external_addrs = external.map(|address| (address.surrogate(), address)).collect();

        let routed = if self.snapshot.routed.is_some() { abi::UPLINK_ROUTED } else { 0 };
        let no_direct = if uplink.no_direct_replies { abi::UPLINK_NO_DSR } else { 0 };
        let ready = if uplink.has_interface() { abi::UPLINK_READY } else { 0 };
        let external_addrs = if self.image.external_addrs.is_empty() { 0 } else { abi::UPLINK_EXTERNAL_ADDRS };
        let is_only_interface = uplink.kernel_port_addresses.is_empty() && uplink.closed_addresses.is_empty();
        let other_interfaces = if is_only_interface { 0 } else { abi::UPLINK_OTHER_INTERFACES };
        self.image.uplink = abi::Uplink {
            addr,
            overlay_addr: self.snapshot.overlay_address.and_then(be32).unwrap_or_default(),
            ifindex: uplink.ifindex,
            flags: ready | no_direct | routed | external_addrs | other_interfaces,
            mac: uplink.mac,
            mtu: uplink.mtu.saturating_sub(uplink.encryption_overhead),
            seed: uplink.seed,
            ipv6_prefix,
            external_ipv6: uplink.address_ipv6.map(Into::into).unwrap_or_default(),
            host_veth: uplink.host_veth,
            host_veth_peer: uplink.host_veth_peer,
        };
    }

    /// Adds the clients that may reach virtual addresses. They are configured and do not change while the
    /// agent runs.
    fn add_vip_clients(&mut self) {
        let allowed = self.snapshot.uplink.iter().flat_map(|uplink| &uplink.vip_clients);
        self.image.sources.extend(allowed.map(|range| source_of(abi::SOURCE_OF_VIPS, range)));
    }

    fn add_intentions(&mut self, before: &Indices) {
        if self.intentions.is_known() {
            let local = self.snapshot.endpoints.keys().filter_map(|address| be32(*address)).collect();
            let entries = self.intentions.entries(&local);
            self.image.workloads = entries.workloads;
            self.image.intentions = entries.verdicts;
            for service in entries.overflowed {
                let kind = self.on_table_full(Table::Intentions.full(1));
                self.report(&service, kind);
            }
        } else {
            // No server has sent the intentions yet, so the maps go on enforcing what they contain.
            let existing = before.image();
            self.image.workloads = existing.workloads.clone();
            self.image.intentions = existing.intentions.clone();
        }

        if !self.image.intentions.is_empty() {
            self.image.uplink.flags |= abi::UPLINK_INTENTIONS;
        }
    }

    /// Adds all services, those of the namespace `default` first. A kernel port goes to the first service
    /// that asks for it, and other namespaces must not win one from `default` just by alphabetical order.
    fn add_services(&mut self) {
        let is_default = |service: &&'a Arc<RoutedService>| namespace::split(&service.name).0 == namespace::DEFAULT;
        let (in_default, others): (Vec<_>, Vec<_>) = self.snapshot.routing.services.values().partition(is_default);
        for service in in_default.into_iter().chain(others) {
            self.add_service(service);
        }
        self.services.sort_by(|one, other| one.name.cmp(&other.name));
    }

    fn add_service(&mut self, service: &'a RoutedService) {
        // Note what the service means for the node's host ports and for its reserved ports.
        self.allowlists.add(service, self.snapshot.node_id, balancing(service).allow);
        if service.instances.iter().any(|instance| needs_snat(instance, self.snapshot.node_id)) {
            self.snat_services.insert(service.name.clone());
        }

        // Add the backends first, because the frontends' rings contain their ids.
        let placed = self.place_instances(service);
        let requested = balancing(service);
        let mut frontends = self.add_vips(service, &placed);
        frontends.extend(self.add_kernel_ports(service, &placed));
        let frontends = self.in_both_families(frontends);
        self.add_remote_ports(service, &placed, &requested.allow);

        // Record the routes. An incremental compilation finds the service's entries by them.
        let in_map = placed.iter().map(|placed| self.route(placed, requested.slow_start));
        let backends = in_map.chain(self.down_backends(service)).collect();
        let vip_keys = std::mem::take(&mut self.pending_keys);
        self.services.push(ServiceRoutes {
            name: service.name.clone(),
            vip: service.vip,
            frontends,
            backends,
            vip_keys,
        });
    }

    /// Adds a frontend for each port that the service's instances use on its virtual address, which is
    /// nearly always a single one.
    fn add_vips(&mut self, service: &RoutedService, placed: &[Placed<'_>]) -> Vec<FrontendRoute> {
        let vip_port = |placed: &Placed<'_>| Some(KernelPort { port: placed.instance.vip_port?, proto: placed.proto });
        let ports: BTreeSet<KernelPort> =
            placed.iter().filter_map(vip_port).chain(self.ports_without_instances(service)).collect();
        let Some(vip) = be32(service.vip).filter(|vip| !vip.is_zero()) else { return Vec::new() };

        let settings = balancing(service);
        let mut frontends = Vec::new();
        for port in ports {
            let frontend_key = vip_key(vip, port);
            if let Some(holder) = self.vip_owners.get(&frontend_key) {
                let address = service.vip;
                let port = port.port;
                let holder = holder.clone();
                self.report(&service.name, RouteProblemKind::AddressTaken { address, port, holder });
                continue;
            }
            self.vip_owners.insert(frontend_key, service.name.clone());

            let backends: Vec<_> = placed.iter().filter(|placed| vip_port(placed) == Some(port)).collect();
            let every_port = if port.port == EVERY_PORT { abi::VIP_WILDCARD_PORT } else { 0 };
            let flags = abi::VIP_CLUSTER_IP | every_port | self.per_packet_flag(&settings);
            frontends.extend(self.add_balanced_frontend(service, frontend_key, flags, &backends, FrontendSource::Vip));
        }

        // An address that has a frontend also answers pings.
        if !frontends.is_empty() {
            let flags = abi::VIP_ECHO | family_flag(settings.families);
            self.image.vips.insert(echo_key(vip), VipValue { frontend: 0, flags, ring: 0 });
            self.pending_keys.push((echo_key(vip), 0));
        }
        frontends
    }

    /// Ports without a working instance: all are gone, still to come, or on nodes that are down. With a
    /// frontend, clients are refused at once instead of running into a timeout.
    fn ports_without_instances(&self, service: &RoutedService) -> Vec<KernelPort> {
        let mut ports = Vec::new();
        for instance in &service.instances {
            if self.is_node_down(instance)
                && let Some(port) = instance.vip_port
            {
                ports.extend(protos(instance).map(|proto| KernelPort { port, proto }));
            }
        }
        for &VipPort { port, accepts_udp } in &service.ports {
            ports.push(KernelPort { port, proto: Proto::Tcp });
            if accepts_udp {
                ports.push(KernelPort { port, proto: Proto::Udp });
            }
        }
        ports
    }

    /// The flag for frontends to which sockets are not redirected.
    fn per_packet_flag(&self, requested: &Balancing) -> u16 {
        // Without an uplink the programs on veths do nothing, so redirecting sockets is the only way to reach
        // services.
        if requested.per_packet && self.snapshot.uplink.as_ref().is_some_and(Uplink::has_interface) {
            abi::VIP_NO_SOCKET_LB
        } else {
            0
        }
    }

    /// Converts a full table to a problem. `count_overflow` later adds the capacity that would have been needed.
    fn on_table_full(&mut self, full: TableFull) -> RouteProblemKind {
        *self.overflow.entry(full.table).or_default() += full.entries;
        table_full(full.table)
    }

    fn count_overflow(&mut self) {
        for problem in &mut self.problems {
            if let RouteProblemKind::TableFull { table, needed, capacity } = &mut problem.kind {
                let overflow = self.overflow.iter().find(|(overflow, _)| overflow.name() == *table);
                *needed = capacity.saturating_add(overflow.map_or(0, |(_, entries)| *entries));
            }
        }
    }

    /// Reports a problem, but only once if it occurs at several of the node's addresses.
    fn report(&mut self, service: &str, kind: RouteProblemKind) {
        let problem = RouteProblem { service: service.to_owned(), kind };
        if self.problems.last() != Some(&problem) {
            self.problems.push(problem);
        }
    }
}

fn table_full(table: Table) -> RouteProblemKind {
    let capacity = table.capacity();
    RouteProblemKind::TableFull { table: table.name(), needed: capacity, capacity }
}

/// Whether the instance may see this node's address instead of its client's: always if it is external, and for an
/// instance in another node's host network when that node itself is the client.
fn needs_snat(instance: &Instance, own: NodeId) -> bool {
    match instance.network {
        InstanceNetwork::Bridge => false,
        InstanceNetwork::Host => instance.node_id != own,
        InstanceNetwork::External => true,
    }
}

/// Key and prefix length of a client range in the table of sources.
fn source_of(frontend: u64, range: &IpNet) -> (Source, u8) {
    let mapped = if range.addr().is_ipv4() { MAPPED_LEN } else { 0 };
    (Source { frontend, addr: range.network().into() }, mapped + range.prefix_len())
}

/// The instances that get new flows: the active ones or, if there are none, those that are draining but
/// healthy.
fn eligible<'p, 'a: 'p>(placed: impl Iterator<Item = &'p Placed<'a>>) -> Vec<&'p Placed<'a>> {
    let mut placed: Vec<_> = placed.collect();

    // A refused connection is tried at another instance, but a datagram is lost. Some programs bind their socket only on
    // demand, so an instance without one is still better than none.
    let takes_datagrams = |one: &&Placed<'_>| {
        one.proto == Proto::Udp && !one.instance.balancing.is_unbound && one.instance.health != Health::Critical
    };
    if placed.iter().any(takes_datagrams) {
        placed.retain(|one| one.proto != Proto::Udp || !one.instance.balancing.is_unbound);
    }

    let active: Vec<_> = placed.iter().copied().filter(|placed| placed.instance.is_active()).collect();
    if !active.is_empty() {
        return active;
    }
    placed.into_iter().filter(|placed| placed.instance.health != Health::Critical).collect()
}

/// Combines the settings of the service's instances. If an instance serves every port, a client's
/// connections belong together (such as control and data connections) and must all reach the same
/// instance.
fn balancing(service: &RoutedService) -> Balancing {
    let mut requested = service.balancing();
    if service.deciding_instances().any(|instance| instance.vip_port == Some(EVERY_PORT)) {
        requested.affinity = requested.affinity.max(ALL_PORTS_AFFINITY);
    }
    requested
}

const ALL_PORTS_AFFINITY: Duration = Duration::from_secs(3600);

/// The flag for frontends with a policy, which the uplink's program has to check in addition to the
/// ring.
fn policy_flag(requested: &Balancing) -> u16 {
    let plain = !requested.direct && requested.affinity.is_zero() && requested.allow.is_empty();
    if plain { 0 } else { abi::VIP_POLICY }
}

/// Key of the entry by which pings to an address are answered.
fn echo_key(addr: Be32) -> VipKey {
    VipKey { addr, port: Be16::default(), proto: abi::PROTO_ICMP, pad: 0 }
}

fn family_flag(families: Families) -> u16 {
    match families {
        Families::Both => 0,
        Families::Ipv4 => abi::VIP_ONLY_IPV4,
        Families::Ipv6 => abi::VIP_ONLY_IPV6,
    }
}

fn vip_key(addr: Be32, port: KernelPort) -> VipKey {
    VipKey { addr, port: Be16::new(port.port), proto: port.proto.number(), pad: 0 }
}

/// Protocols of an instance: always TCP, and UDP if it accepts that.
fn protos(instance: &Instance) -> impl Iterator<Item = Proto> + use<> {
    let udp = tags::accepts_udp(instance);
    [Some(Proto::Tcp), udp.then_some(Proto::Udp)].into_iter().flatten()
}

/// Identifies a service in backend entries. Stable across restarts, and never equal to [`HOST_PORT`].
fn service_tag(name: &str) -> u32 {
    (crate::maglev::member_key(name.as_bytes()) as u32).max(1)
}

/// Splits a range into the /26 blocks of the kernel's map. The catalog never assigns ranges smaller
/// than that.
pub(crate) fn split_block(range: &IpNet) -> Vec<Be32> {
    let IpNet::V4(range) = range else { return Vec::new() };
    let Ok(blocks) = range.subnets(abi::BLOCK_PREFIX_LEN as u8) else { return Vec::new() };
    blocks.take(BLOCKS_PER_RANGE_MAX).map(|block| block.network().into()).collect()
}

/// Limit for one range, which corresponds to a /16. A larger one can only be a mistake, and would fill
/// the map.
const BLOCKS_PER_RANGE_MAX: usize = 1 << 10;

pub(crate) fn be32(address: IpAddr) -> Option<Be32> {
    match address {
        IpAddr::V4(address) => Some(address.into()),
        IpAddr::V6(_) => None,
    }
}
