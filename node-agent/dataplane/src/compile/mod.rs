//! Compiles a snapshot to a map image.
//!
//! A service's virtual address (VIP), an edge port and a mapped host port are all frontends: a dialled
//! address with a ring of backends. An instance that must not get new flows is removed from the rings
//! but keeps its backend entry, so that its existing flows continue.

mod adopted;
mod families;
mod peers;
mod ports;
mod update;

pub(crate) use ports::HOST_PORT;
pub use update::{Changes, update};

use crate::image::{MAPPED_LEN, MapImage};
use crate::indices::{AssignedRing, BackendKey, IdAllocator, Indices, RingMember, Table, TableFull};
use crate::intentions::Intentions;
use crate::maglev::Member;
use crate::problem::{RouteProblem, RouteProblemKind};
use crate::routes::{BackendRoute, BackendState, FrontendRoute, FrontendSource, ServiceRoutes};
use crate::shares::{self, Candidate};
use crate::snapshot::{Mac, Snapshot, Uplink};
use crate::tags::{self, EdgePort, EdgeRoute, Proto};
use abi::{Backend, Be16, Be32, Ip6, Node, Policy, Source, VipKey, VipValue};
use ipnet::IpNet;
use model::{
    EVERY_PORT, Families, Health, Instance, InstanceNetwork, NodeId, RoutedNode, RoutedService, Steering, Timestamp,
    VipPort, namespace,
};
use peers::Peers;
pub use ports::ForwardedPort;
use ports::{Allowlists, HostPorts};
use route_tags::tag::Excerpt;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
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
    edges: BTreeMap<VipKey, Edge>,
    allowlists: Allowlists,
    /// Services with instances that may see this node's address instead of their client's.
    snat_services: BTreeSet<String>,
    /// Times at which services have to be compiled again although nothing has changed, because a slow start
    /// progresses.
    next_changes: BTreeMap<String, Timestamp>,
    peers: Arc<Peers>,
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

    /// Ports of the node that lead to instances or allocations, for either protocol, and the source ports
    /// used for flows to backends outside the mesh, from `outside_from` on. They must be kept from the node's own connections,
    /// because the kernel may be configured to use any port for those.
    pub fn node_ports(&self, external_port_min: u16) -> BTreeSet<u16> {
        let of_allocs = self.host_ports.values().flat_map(HostPorts::numbers);
        let of_clients = (!self.snat_services.is_empty()).then_some(external_port_min..=u16::MAX);
        let dialled = self.edges.keys().map(|dialled| dialled.port.get());
        dialled.chain(of_allocs).chain(of_clients.into_iter().flatten()).collect()
    }

    /// All frontends of a service, including host ports that lead directly to one of its instances on this
    /// node.
    pub fn frontends_of<'a>(&'a self, service: &'a ServiceRoutes) -> impl Iterator<Item = &'a FrontendRoute> {
        let ports = |backend: &'a BackendRoute| Some(self.host_ports.get(&backend.address)?.to(backend));
        service.frontends.iter().chain(service.backends.iter().filter_map(ports).flatten())
    }
}

pub fn compile(snapshot: &Snapshot, before: &Indices) -> Compilation {
    let mut compiler = Compiler::new(snapshot, before);
    compiler.add_uplink();
    compiler.add_vip_clients();
    compiler.add_nodes();
    compiler.intentions.update(snapshot);
    compiler.add_intentions(before);
    compiler.add_services();
    snapshot.endpoints.iter().for_each(|(address, endpoint)| compiler.add_endpoint(*address, endpoint));
    compiler.count_overflow();
    let Compiler {
        image,
        assigner,
        intentions,
        problems,
        services,
        host_ports,
        edges,
        allowlists,
        snat_services,
        next_changes,
        peers,
        ..
    } = compiler;
    let indices = assigner.finish(image, intentions);
    Compilation { indices, services, problems, host_ports, edges, allowlists, snat_services, next_changes, peers }
}

struct Compiler<'a> {
    snapshot: &'a Snapshot,
    image: MapImage,
    assigner: IdAllocator<'a>,
    intentions: Intentions,
    peers: Arc<Peers>,
    problems: Vec<RouteProblem>,
    services: Vec<ServiceRoutes>,
    host_ports: BTreeMap<IpAddr, HostPorts>,
    edges: BTreeMap<VipKey, Edge>,
    allowlists: Allowlists,
    snat_services: BTreeSet<String>,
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

/// What asks for an address and port of the node.
struct EdgeRequest<'a> {
    tags: BTreeSet<&'a str>,
    /// Whose clients it is for: the entry of an IPv4 address may stand for an IPv6 one, too.
    families: Families,
}

/// The service that has an edge port, and its allocations.
#[derive(Clone, Debug, PartialEq)]
struct Edge {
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
            peers: Arc::default(),
            problems: Vec::new(),
            services: Vec::new(),
            host_ports: BTreeMap::new(),
            edges: BTreeMap::new(),
            allowlists: Allowlists::default(),
            snat_services: BTreeSet::new(),
            vip_owners: BTreeMap::new(),
            pending_keys: Vec::new(),
            overflow: BTreeMap::new(),
            next_changes: BTreeMap::new(),
        }
    }

    fn add_uplink(&mut self) {
        // Needed even without an uplink, because the socket programs read it.
        let ipv6_prefix = self
            .snapshot
            .routing
            .ipv6_prefix
            .map(|ipv6_prefix| ipv6_prefix.network().addr().into())
            .unwrap_or_default();
        self.image.uplink = abi::Uplink { ipv6_prefix, ..abi::Uplink::default() };
        let Some(uplink) = &self.snapshot.uplink else { return };
        let Some(addr) = be32(uplink.address) else { return };
        let secondary = uplink.secondary_addresses_ipv6.iter().map(|address| Ip6::from(*address));
        self.image.edges = secondary.map(|address| (address.surrogate(), address)).collect();
        let routed = if self.snapshot.routed.is_some() { abi::UPLINK_ROUTED } else { 0 };
        let no_direct = if uplink.no_direct_replies { abi::UPLINK_NO_DSR } else { 0 };
        let ready = if uplink.has_interface() { abi::UPLINK_READY } else { 0 };
        let edges = if self.image.edges.is_empty() { 0 } else { abi::UPLINK_EXTERNAL_ADDRS };
        self.image.uplink = abi::Uplink {
            addr,
            overlay_addr: self.snapshot.overlay_address.and_then(be32).unwrap_or_default(),
            ifindex: uplink.ifindex,
            flags: ready | no_direct | routed | edges,
            mac: uplink.mac,
            mtu: uplink.mtu,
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

    fn add_nodes(&mut self) {
        let peers = Peers::of(self.snapshot, |node| {
            let index = self.add_node(node)?;
            self.image.blocks.extend(node.blocks.iter().flat_map(split_block).map(|block| (block, index)));
            Some(index)
        });
        self.peers = Arc::new(peers);
    }

    fn add_intentions(&mut self, before: &Indices) {
        if self.intentions.is_known() {
            let local = self.snapshot.endpoints.keys().filter_map(|address| be32(*address)).collect();
            let entries = self.intentions.entries(&local);
            (self.image.workloads, self.image.intentions) = (entries.workloads, entries.verdicts);
            for service in entries.overflowed {
                let kind = self.on_table_full(Table::Intentions.full(1));
                self.report(&service, kind);
            }
        } else {
            let existing = before.image();
            (self.image.workloads, self.image.intentions) = (existing.workloads.clone(), existing.intentions.clone());
        }
        self.image.uplink.flags |= if self.image.intentions.is_empty() { 0 } else { abi::UPLINK_INTENTIONS };
    }

    fn add_node(&mut self, node: &RoutedNode) -> Option<u32> {
        if node.id == self.snapshot.node_id {
            return Some(abi::NODE_SELF);
        }
        let addr = be32(node.address)?;
        let index = self.assigner.node(addr).map_err(|full| self.on_table_full(full)).ok()?;
        let dmac: Mac = self.snapshot.neighbours.get(&node.address).copied().unwrap_or_default();
        let is_routed = self.snapshot.routed.as_ref().is_some_and(|routed| routed.contains(&node.address));
        let entry = Node { addr, dmac, flags: if is_routed { abi::NODE_ROUTED } else { 0 } };
        // A node that reports no MTU is taken to have this node's.
        let own_mtu = self.snapshot.uplink.as_ref().map_or(0, |uplink| uplink.mtu);
        let mtu = node.mtu.and_then(|mtu| u16::try_from(mtu.get()).ok()).unwrap_or(own_mtu);
        self.image.nodes.insert(index, entry.with_mtu(mtu, own_mtu));
        self.image.node_by_addr.insert(addr, index);
        Some(index)
    }

    /// Adds all services, those of the namespace `default` first. An edge port goes to the first service
    /// that asks for it, and other namespaces must not win one from `default` just by alphabetical order.
    fn add_services(&mut self) {
        let is_shared = |service: &&'a Arc<RoutedService>| namespace::split(&service.name).0 == namespace::DEFAULT;
        let (shared, others): (Vec<_>, Vec<_>) = self.snapshot.routing.services.values().partition(is_shared);
        shared.into_iter().chain(others).for_each(|service| self.add_service(service));
        self.services.sort_by(|one, other| one.name.cmp(&other.name));
    }

    fn add_service(&mut self, service: &'a RoutedService) {
        self.allowlists.add(service, self.snapshot.node_id, steering(service).allow);
        if service.instances.iter().any(|instance| needs_snat(instance, self.snapshot.node_id)) {
            self.snat_services.insert(service.name.clone());
        }
        let placed = self.place_instances(service);
        let requested = steering(service);
        let mut frontends = self.add_vips(service, &placed);
        frontends.extend(self.add_edges(service, &placed));
        let frontends = self.in_both_families(frontends);
        let here = placed.iter().map(|placed| self.route(placed, requested.slow_start));
        let backends = here.chain(self.down_backends(service)).collect();
        let dialled = std::mem::take(&mut self.pending_keys);
        self.services.push(ServiceRoutes {
            name: service.name.clone(),
            vip: service.vip,
            frontends,
            backends,
            vip_keys: dialled,
        });
    }

    fn route(&self, placed: &Placed<'_>, slow_start: Duration) -> BackendRoute {
        let grows = self.assigner.active_time(placed.key).is_some_and(|age| age < slow_start);
        let state = match BackendState::of(placed.instance) {
            BackendState::Active if grows => BackendState::SlowStart,
            state => state,
        };
        route(placed.instance, placed.proto, placed.id, state)
    }

    /// Instances on nodes that are down.
    fn down_backends(&self, service: &'a RoutedService) -> impl Iterator<Item = BackendRoute> {
        let lost =
            service.instances.iter().filter(|one| one.network != InstanceNetwork::External && self.is_node_down(one));
        let down = |(one, proto): (&Instance, Proto)| route(one, proto, abi::BACKEND_NONE, BackendState::Down);
        lost.flat_map(|one| protos(one).map(move |proto| (&**one, proto))).map(down)
    }

    fn is_node_down(&self, instance: &Instance) -> bool {
        self.peers.is_down(instance.node_id)
    }

    fn place_instances(&mut self, service: &'a RoutedService) -> Vec<Placed<'a>> {
        let tag = service_tag(&service.name);
        let mut placed = Vec::new();
        for instance in &service.instances {
            for proto in protos(instance) {
                match self.place(instance, proto, tag) {
                    Ok(entry) => placed.extend(entry),
                    Err(kind) => self.report(&service.name, kind),
                }
            }
        }
        self.flag_backends(&placed);
        placed
    }

    /// Gives the instance an entry in the backend map. `None` if its node is down: then it gets no packets,
    /// whatever the catalog says about its health.
    fn place(
        &mut self,
        instance: &'a Instance,
        proto: Proto,
        tag: u32,
    ) -> Result<Option<Placed<'a>>, RouteProblemKind> {
        if instance.address.is_unspecified() || instance.port == 0 || instance.address.is_loopback() {
            return unaddressable(instance);
        }
        // Registered as outside the mesh, but running on this node. It has to be treated as local, because
        // packets to the node's own address never leave it.
        let is_own = self.snapshot.uplink.as_ref().is_some_and(|uplink| uplink.is_own_address(instance.address));
        let (network, node) = match instance.network {
            InstanceNetwork::External if is_own => (InstanceNetwork::Host, Some(abi::NODE_SELF)),
            InstanceNetwork::External => (InstanceNetwork::External, Some(abi::NODE_EXTERNAL)),
            network => (network, self.peers.index(instance.node_id)),
        };
        let Some(node) = node else { return self.unplaced(instance) };
        let addr = match instance.address {
            IpAddr::V4(address) => address.into(),
            // A process of this node listens at all of its addresses, or it cannot be reached.
            IpAddr::V6(_) if is_own => self.image.uplink.addr,
            IpAddr::V6(address) => self.external_ipv6(address, network)?,
        };
        // An instance that serves every port receives packets at the port that was dialled.
        let port = if instance.vip_port == Some(EVERY_PORT) { EVERY_PORT } else { instance.port };
        let key = BackendKey { addr, port: Be16::new(port), proto: proto.number(), service: tag };
        let id = self.assigner.backend(key).map_err(|full| self.on_table_full(full))?;
        let local = if node == abi::NODE_SELF { abi::BACKEND_LOCAL } else { 0 };
        let location = match network {
            InstanceNetwork::Bridge => 0,
            InstanceNetwork::Host => abi::BACKEND_HOST,
            InstanceNetwork::External => abi::BACKEND_EXTERNAL,
        };
        let BackendKey { addr, port, proto: number, service } = key;
        self.image.backends.insert(id, Backend { addr, port, proto: number, flags: local | location, node, service });
        Ok(Some(Placed { instance, key, id, proto }))
    }

    /// The IPv4 address that stands for the IPv6 address of an instance outside the mesh.
    fn external_ipv6(&mut self, address: Ipv6Addr, network: InstanceNetwork) -> Result<Be32, RouteProblemKind> {
        let is_reachable =
            self.snapshot.uplink.as_ref().is_none_or(|uplink| uplink.address_ipv6.is_some() || !uplink.has_interface());
        if network != InstanceNetwork::External || !is_reachable || self.snapshot.routing.ipv6_prefix.is_none() {
            return Err(RouteProblemKind::NoIpv6Uplink { address });
        }
        let (address, is_full) =
            (Ip6::from(address), self.image.external_ipv6.len() == abi::maps::EXTERNAL_BACKENDS_MAX as usize);
        match self.image.external_ipv6.get(&address.surrogate()) {
            Some(existing) if *existing == address => {}
            Some(existing) => {
                return Err(RouteProblemKind::SurrogateCollision { address: address.into(), other: (*existing).into() });
            }
            None if is_full => return Err(self.on_table_full(Table::ExternalIpv6.full(1))),
            None => drop(self.image.external_ipv6.insert(address.surrogate(), address)),
        }
        Ok(address.surrogate())
    }

    fn unplaced(&self, instance: &Instance) -> Result<Option<Placed<'a>>, RouteProblemKind> {
        let (address, port, node) = (instance.address, instance.port, instance.node_name.clone());
        if self.peers.is_down(instance.node_id) {
            Ok(None)
        } else if self.peers.is_known(instance.node_id) {
            Err(table_full(Table::Nodes))
        } else {
            Err(RouteProblemKind::NodeUnknown { address, port, node })
        }
    }

    /// Marks backends that get no new flows. Two registrations may share a backend: it is draining only if
    /// both are, and critical only if both are.
    fn flag_backends(&mut self, placed: &[Placed<'_>]) {
        let eligible_ids: BTreeSet<u32> = eligible(placed.iter()).iter().map(|placed| placed.id).collect();
        let works = |placed: &&Placed<'_>| placed.instance.health != Health::Critical;
        let working: BTreeSet<u32> = placed.iter().filter(works).map(|placed| placed.id).collect();
        for idle in placed.iter().filter(|placed| !eligible_ids.contains(&placed.id)) {
            if let Some(backend) = self.image.backends.get_mut(&idle.id) {
                let critical = if working.contains(&idle.id) { 0 } else { abi::BACKEND_CRITICAL };
                backend.flags |= abi::BACKEND_DRAINING | critical;
            }
        }
    }

    /// Adds a frontend for each port that the service's instances use on its virtual address, which is
    /// nearly always a single one.
    fn add_vips(&mut self, service: &RoutedService, placed: &[Placed<'_>]) -> Vec<FrontendRoute> {
        let requested = |placed: &Placed<'_>| Some(EdgePort { port: placed.instance.vip_port?, proto: placed.proto });
        let ports: BTreeSet<EdgePort> =
            placed.iter().filter_map(requested).chain(self.ports_without_instances(service)).collect();
        let Some(vip) = be32(service.vip).filter(|vip| !vip.is_zero()) else { return Vec::new() };
        let settings = steering(service);
        let mut frontends = Vec::new();
        for port in ports {
            let dialled = vip_key(vip, port);
            if let Some(holder) = self.vip_owners.get(&dialled) {
                let (address, port, holder) = (service.vip, port.port, holder.clone());
                self.report(&service.name, RouteProblemKind::AddressTaken { address, port, holder });
                continue;
            }
            self.vip_owners.insert(dialled, service.name.clone());
            let backends: Vec<_> = placed.iter().filter(|placed| requested(placed) == Some(port)).collect();
            let whole = if port.port == EVERY_PORT { abi::VIP_WILDCARD_PORT } else { 0 };
            let flags = abi::VIP_CLUSTER_IP | whole | self.per_packet_flag(&settings);
            frontends.extend(self.add_balanced_frontend(service, dialled, flags, &backends, FrontendSource::Vip));
        }
        if !frontends.is_empty() {
            let flags = abi::VIP_ECHO | family_flag(settings.families);
            self.image.vips.insert(echo_key(vip), VipValue { frontend: 0, flags, ring: 0 });
            self.pending_keys.push((echo_key(vip), 0));
        }
        frontends
    }

    /// Ports without a working instance: all are gone, still to come, or on nodes that are down. With a
    /// frontend, clients are refused at once instead of running into a timeout.
    fn ports_without_instances(&self, service: &RoutedService) -> Vec<EdgePort> {
        let ports = |one: &Instance| {
            let port = one.vip_port;
            protos(one).filter_map(move |proto| Some(EdgePort { port: port?, proto }))
        };
        let lost = service.instances.iter().map(AsRef::as_ref).filter(|one| self.is_node_down(one)).flat_map(ports);
        let declared = service.ports.iter().flat_map(|&VipPort { port, accepts_udp: takes_datagrams }| {
            let udp = takes_datagrams.then_some(Proto::Udp);
            [Some(Proto::Tcp), udp].into_iter().flatten().map(move |proto| EdgePort { port, proto })
        });
        lost.chain(declared).collect()
    }

    fn add_edges(&mut self, service: &'a RoutedService, placed: &[Placed<'_>]) -> Vec<FrontendRoute> {
        let requested = self.edge_routes(service);
        let Some(uplink) = &self.snapshot.uplink else { return Vec::new() };
        let settings = steering(service);
        let mut frontends = Vec::new();
        for ((port, addr), EdgeRequest { tags, families }) in self.edge_requests(uplink, &requested) {
            let dialled = vip_key(addr, port);
            let free = check_first_ipv6(uplink, dialled, families)
                .and_then(|()| check_edge(uplink, dialled, port, &self.edges));
            if let Err(kind) = free.and_then(|()| self.check_held(uplink, service, dialled, port)) {
                self.report(&service.name, kind);
                continue;
            }
            let Some(families) = self.free_families(&service.name, uplink, dialled, port, families) else { continue };
            let is_match = |placed: &&Placed<'_>| placed.proto == port.proto && has_tag(placed.instance, &tags);
            let (elsewhere, matching): (Vec<_>, Vec<_>) =
                placed.iter().filter(is_match).partition(|placed| uplink.is_other_address(placed.instance.address));
            if elsewhere.iter().any(|placed| (placed.key.addr, placed.key.port) == (addr, dialled.port)) {
                // The instance itself listens there.
                continue;
            }
            if let Some(Instance { address, port, .. }) = elsewhere.first().map(|placed| placed.instance) {
                self.report(&service.name, RouteProblemKind::OtherAddress { address: *address, port: *port });
            }
            self.edges.insert(dialled, Edge::new(service, &matching));
            // Who listens at the node's own address does so at its IPv6 addresses, too.
            let at = if self.image.edges.contains_key(&addr) { self.image.uplink.addr } else { addr };
            let is_here = matching.iter().any(|placed| (placed.key.addr, placed.key.port) == (at, dialled.port));
            let here = if is_here { abi::VIP_HOST_LISTENER } else { 0 };
            let flags = abi::VIP_EDGE | here | family_flag(families) | self.per_packet_flag(&settings);
            frontends.extend(self.add_balanced_frontend(service, dialled, flags, &matching, FrontendSource::Edge));
        }
        frontends
    }

    /// The addresses and ports of this node that the routes apply to, with the tags that ask for them.
    fn edge_requests<'t>(
        &self,
        uplink: &Uplink,
        requested: &BTreeMap<EdgeRoute, BTreeSet<&'t str>>,
    ) -> BTreeMap<(EdgePort, Be32), EdgeRequest<'t>> {
        let mut dialled: BTreeMap<(EdgePort, Be32), EdgeRequest<'t>> = BTreeMap::new();
        for (route, tags) in requested {
            let is_ipv6 = route.address.is_some_and(|only| only.is_ipv6());
            let families = if is_ipv6 { Families::Ipv6 } else { Families::Both };
            // Without IPv6 in the mesh, the programs leave it to the stack.
            let is_served = !is_ipv6 || self.snapshot.routing.ipv6_prefix.is_some();
            let is_selected = |addr: &Be32| route.address.is_none_or(|only| self.image.map_key(only) == Some(*addr));
            for addr in uplink.addresses().filter(|addr| is_served && is_selected(addr)) {
                let matching = dialled
                    .entry((route.port, addr))
                    .or_insert_with(|| EdgeRequest { tags: BTreeSet::new(), families });
                matching.tags.extend(tags);
                matching.families = matching.families.merge(families);
            }
        }
        dialled
    }

    /// The address families whose clients a port of the node can lead elsewhere. A program that listens at a single IPv6
    /// address has the port there, which is reported to `asker`. `None` if nothing is left of what was `asked`.
    fn free_families(
        &mut self,
        owner: &str,
        uplink: &Uplink,
        dialled: VipKey,
        port: EdgePort,
        requested: Families,
    ) -> Option<Families> {
        let Some(address) = uplink.held_ipv6_address(dialled, port) else { return Some(requested) };
        self.report(owner, RouteProblemKind::PortHeldAt((address, port.port).into()));
        // The node's own address also stands for its first IPv6 address.
        (be32(uplink.address) == Some(dialled.addr)).then_some(Families::Ipv4)
    }

    /// Fails if another program listens on the port of this address, which it keeps. If an instance of the service runs in
    /// this node's network, it may itself be that program.
    fn check_held(
        &self,
        uplink: &Uplink,
        service: &RoutedService,
        dialled: VipKey,
        requested: EdgePort,
    ) -> Result<(), RouteProblemKind> {
        let at = match self.image.edges.get(&dialled.addr) {
            Some(edge) => IpAddr::V6((*edge).into()),
            None => IpAddr::V4(dialled.addr.into()),
        };
        let is_held = |address| uplink.held_ports.contains(&(address, requested));
        let mut here = service.instances.iter().filter(|one| one.node_id == self.snapshot.node_id);
        if !is_held(at) || here.any(|one| one.network == InstanceNetwork::Host && one.port == requested.port) {
            return Ok(());
        }
        let everywhere = uplink.served_addresses().all(is_held);
        Err(if everywhere {
            RouteProblemKind::PortHeld(requested)
        } else {
            RouteProblemKind::PortHeldAt((at, requested.port).into())
        })
    }

    /// The flag for frontends to which sockets are not redirected.
    fn per_packet_flag(&self, requested: &Steering) -> u16 {
        // Without an uplink the programs on veths do nothing, so redirecting sockets is the only way to reach
        // services.
        if requested.per_packet && self.snapshot.uplink.as_ref().is_some_and(Uplink::has_interface) {
            abi::VIP_NO_SOCKET_LB
        } else {
            0
        }
    }

    /// Writes a frontend's policy: allowed clients, affinity and direct replies. Clients whose range does
    /// not fit into the table are refused.
    fn add_policy(&mut self, service: &str, dialled: VipKey, frontend: u32, requested: &Steering) {
        if policy_flag(requested) == 0 {
            return;
        }
        let direct = if requested.direct { abi::POLICY_DSR } else { 0 };
        let sources = if requested.allow.is_empty() { 0 } else { abi::POLICY_SOURCES };
        let affinity = u32::try_from(requested.affinity.as_secs()).unwrap_or(u32::MAX);
        let (flags, dialled) = (direct | sources, affinity_key(dialled));
        self.image.policies.insert(frontend, Policy { affinity, flags, service: service_tag(service), dialled });
        let capacity = abi::maps::SOURCES_MAX as usize;
        for range in &requested.allow {
            if self.image.sources.len() == capacity {
                let kind = self.on_table_full(Table::Sources.full(1));
                self.report(service, kind);
                break;
            }
            self.image.sources.insert(source_of(frontend.into(), range));
        }
    }

    /// The routes that a service asks for, each with its tags. An invalid tag is reported once.
    fn edge_routes(&mut self, service: &'a RoutedService) -> BTreeMap<EdgeRoute, BTreeSet<&'a str>> {
        let tags: BTreeSet<&str> =
            service.instances.iter().flat_map(|instance| &instance.tags).map(|t| t.as_str()).collect();
        let mut routes: BTreeMap<EdgeRoute, BTreeSet<&str>> = BTreeMap::new();
        for tag in tags {
            match tags::parse(tag) {
                None => {}
                Some(Ok(route)) => {
                    routes.entry(route).or_default().insert(tag);
                }
                Some(Err(problem)) => {
                    self.report(&service.name, RouteProblemKind::Tag { tag: Excerpt::of(tag), problem });
                }
            }
        }
        routes
    }

    /// Converts a full table to a problem. `count_overflow` adds later how much room would have been needed.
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

    fn check_weights(&mut self, service: &RoutedService, port: u16, members: &[RingMember]) {
        if !members.is_empty() && members.iter().all(|member| member.member.weight == 0) {
            self.report(&service.name, RouteProblemKind::NoWeight { port });
        }
    }

    /// Members of a ring, in an order that is the same on all nodes. An address that is registered twice
    /// counts once, with the greater weight.
    fn ring_members(
        &mut self,
        service: &RoutedService,
        dialled: &VipKey,
        eligible: &[&Placed<'_>],
        steering: &Steering,
    ) -> Vec<RingMember> {
        let mut by_id: BTreeMap<u32, &Placed<'_>> = BTreeMap::new();
        for placed in eligible {
            let existing = by_id.entry(placed.id).or_insert(placed);
            if placed.instance.weight > existing.instance.weight {
                *existing = placed;
            }
        }
        let mut candidates: Vec<Candidate> =
            by_id.values().map(|placed| self.candidate(placed, steering.slow_start)).collect();
        if !steering.slow_start.is_zero() {
            let slots = self.assigner.slots_of(dialled, by_id.keys());
            let ages = shares::ages_by_slots(&candidates, &slots, steering.slow_start);
            for ((candidate, placed), age) in candidates.iter_mut().zip(by_id.values()).zip(ages) {
                candidate.age = candidate.age.or(age);
                age.into_iter().for_each(|age| self.assigner.resume(placed.key, age));
            }
        }
        if let Some(wait) = shares::next_step(&candidates, steering.slow_start) {
            let next = self.snapshot.now.plus(wait);
            let known = self.next_changes.entry(service.name.clone()).or_insert(next);
            *known = next.min(*known);
        }
        let weights = shares::shares(&candidates, steering);
        let member = |((id, placed), weight): ((&u32, &&Placed<'_>), u16)| RingMember {
            member: Member { key: placed.key.member_key(), weight },
            id: *id,
        };
        let mut members: Vec<RingMember> = by_id.iter().zip(weights).map(member).collect();
        members.sort();
        members
    }

    fn candidate(&mut self, placed: &Placed<'_>, slow_start: Duration) -> Candidate {
        let age = (!slow_start.is_zero()).then(|| self.assigner.track_active_time(placed.key)).flatten();
        Candidate { weight: placed.instance.weight, age, near: self.peers.is_near(placed.instance.node_id) }
    }

    fn add_frontend(
        &mut self,
        service: &str,
        key: VipKey,
        flags: u16,
        members: Vec<RingMember>,
        source: FrontendSource,
    ) -> Result<FrontendRoute, TableFull> {
        let AssignedRing { index: ring, is_stale: is_kept } = self.assigner.ring(&key, members)?;
        if is_kept {
            self.report(service, RouteProblemKind::RingStale { port: key.port.get() });
        }
        let frontend = u16::try_from(ring).map_err(|_| TableFull { table: Table::Frontends, entries: 1 })?;
        if flags & abi::VIP_WILDCARD_PORT != 0 {
            self.image.uplink.flags |= abi::UPLINK_WILDCARD_PORTS;
        }
        let edge = self.image.edges.get(&key.addr).copied();
        let flags = flags | if edge.is_some() { abi::VIP_ONLY_IPV6 } else { 0 };
        self.image.vips.insert(key, VipValue { frontend, flags, ring });
        self.pending_keys.push((key, ring));
        let address = edge.map_or_else(|| Ipv4Addr::from(key.addr).into(), |edge| Ipv6Addr::from(edge).into());
        Ok(FrontendRoute { address, port: key.port.get(), proto: Proto::of(key.proto), ring, source })
    }

    fn or_report(&mut self, service: &str, added: Result<FrontendRoute, TableFull>) -> Option<FrontendRoute> {
        match added {
            Ok(frontend) => Some(frontend),
            Err(full) => {
                let kind = self.on_table_full(full);
                self.report(service, kind);
                None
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

/// Whether the instance may see this node's address instead of its client's: always if it is outside
/// the mesh, and for an instance in another node's network when that node itself is the client.
fn needs_snat(instance: &Instance, own: NodeId) -> bool {
    match instance.network {
        InstanceNetwork::Bridge => false,
        InstanceNetwork::Host => instance.node_id != own,
        InstanceNetwork::External => true,
    }
}

/// Skips an instance without address or port. That is a problem only if its tags or its VIP port ask
/// for a route.
fn unaddressable<'a>(instance: &Instance) -> Result<Option<Placed<'a>>, RouteProblemKind> {
    let is_match =
        instance.vip_port.is_some() || instance.tags.iter().any(|tag| matches!(tags::parse(tag), Some(Ok(_))));
    let Instance { address, port, alloc_id, .. } = *instance;
    if is_match { Err(RouteProblemKind::NoAddress { address, port, alloc_id }) } else { Ok(None) }
}

/// Refuses a route at the node's first IPv6 address alone. That shares its entry with the node's own address, whose clients
/// would be refused, and which no other service could have.
fn check_first_ipv6(uplink: &Uplink, dialled: VipKey, named: Families) -> Result<(), RouteProblemKind> {
    let (own, port) = (uplink.address, dialled.port.get());
    match uplink.address_ipv6 {
        Some(first) if named == Families::Ipv6 && be32(own) == Some(dialled.addr) => {
            Err(RouteProblemKind::FirstIpv6 { port, first, own })
        }
        _ => Ok(()),
    }
}

fn check_edge(
    uplink: &Uplink,
    dialled: VipKey,
    requested: EdgePort,
    edges: &BTreeMap<VipKey, Edge>,
) -> Result<(), RouteProblemKind> {
    let port = requested.port;
    let is_withheld = || uplink.withheld_ports.iter().any(|ports| ports.contains(&port));
    match edges.get(&dialled) {
        Some(edge) => Err(RouteProblemKind::PortTaken { port, holder: edge.service.clone() }),
        None if uplink.reserved_ports.contains(&requested) || is_withheld() => {
            Err(RouteProblemKind::PortReserved { port })
        }
        None => Ok(()),
    }
}

impl Uplink {
    /// The node's addresses at which tags open ports. The first one stands for the first IPv6 address, too.
    fn served_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        let more = self.secondary_addresses.iter().copied().map(IpAddr::V4);
        [self.address].into_iter().chain(more).chain(self.secondary_addresses_ipv6.iter().copied().map(IpAddr::V6))
    }

    /// Addresses at which outside clients reach the node, its own one first. That stands for its first IPv6
    /// address, too; others have stand-ins.
    fn addresses(&self) -> impl Iterator<Item = Be32> + '_ {
        let more = self.secondary_addresses.iter().map(|address| (*address).into());
        let surrogates = self.secondary_addresses_ipv6.iter().map(|address| Ip6::from(*address).surrogate());
        be32(self.address).into_iter().chain(more).chain(surrogates)
    }

    /// The IPv6 address that `dialled` stands for, if a program listens on the port at exactly this one.
    fn held_ipv6_address(&self, dialled: VipKey, requested: EdgePort) -> Option<Ipv6Addr> {
        let stands_for = |address: &Ipv6Addr| match self.address_ipv6 == Some(*address) {
            true => be32(self.address) == Some(dialled.addr),
            false => Ip6::from(*address).surrogate() == dialled.addr,
        };
        let existing = self.held_ipv6.iter().filter(|(_, existing)| *existing == requested);
        existing.map(|(address, _)| *address).find(stands_for)
    }

    /// Whether the programs know the node's own instances by this address, or by one that stands for it.
    fn is_own_address(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(_) => self.address == address,
            IpAddr::V6(address) => {
                self.address_ipv6 == Some(address) || self.secondary_addresses_ipv6.contains(&address)
            }
        }
    }

    /// Whether the address is this node's, but not the one by which the programs know its own instances.
    fn is_other_address(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => {
                self.secondary_addresses.contains(&address) || self.network_addresses.contains(&address)
            }
            IpAddr::V6(_) => false,
        }
    }
}

/// Key and prefix length of a client range in the table of sources.
fn source_of(frontend: u64, range: &IpNet) -> (Source, u8) {
    let mapped = if range.addr().is_ipv4() { MAPPED_LEN } else { 0 };
    (Source { frontend, addr: range.network().into() }, mapped + range.prefix_len())
}

fn has_tag(instance: &Instance, tags: &BTreeSet<&str>) -> bool {
    instance.tags.iter().any(|tag| tags.contains(tag.as_str()))
}

/// The instances that get new flows: the active ones or, if there are none, those that are draining but
/// healthy.
fn eligible<'p, 'a: 'p>(placed: impl Iterator<Item = &'p Placed<'a>>) -> Vec<&'p Placed<'a>> {
    let placed: Vec<_> = placed.collect();
    let of = |wanted: fn(&Instance) -> bool| placed.iter().copied().filter(|placed| wanted(placed.instance)).collect();
    let active: Vec<_> = of(Instance::is_active);
    if active.is_empty() { of(|instance| instance.health != Health::Critical) } else { active }
}

/// Combines the settings of the service's instances. If an instance serves every port, a client's
/// connections belong together (such as control and data connections) and must all reach the same
/// instance.
fn steering(service: &RoutedService) -> Steering {
    let requested = service.instances.iter().map(|instance| instance.steering.clone()).reduce(Steering::merge);
    let mut requested = requested.unwrap_or_default();
    if service.instances.iter().any(|instance| instance.vip_port == Some(EVERY_PORT)) {
        requested.affinity = requested.affinity.max(ALL_PORTS_AFFINITY);
    }
    requested
}

const ALL_PORTS_AFFINITY: Duration = Duration::from_secs(3600);

/// The flag for frontends with a policy, which the uplink's program has to check in addition to the
/// ring.
fn policy_flag(requested: &Steering) -> u16 {
    let plain = !requested.direct && requested.affinity.is_zero() && requested.allow.is_empty();
    if plain { 0 } else { abi::VIP_POLICY }
}

/// Identifies a frontend in the memory of clients' last backends. Frontend numbers cannot be used,
/// because they are reassigned before that memory expires. For a service with every port, both
/// protocols belong together.
fn affinity_key(dialled: VipKey) -> u32 {
    let proto = if dialled.port.get() == EVERY_PORT { dialled.proto & VipKey::IPV6 } else { dialled.proto };
    crate::maglev::member_key(&VipKey { proto, ..dialled }.word().to_le_bytes()) as u32
}

/// Key of the entry by which pings to an address are answered.
fn echo_key(addr: Be32) -> VipKey {
    VipKey { addr, port: Be16::default(), proto: abi::PROTO_ICMP, pad: 0 }
}

fn route(instance: &Instance, proto: Proto, id: u32, state: BackendState) -> BackendRoute {
    let &Instance { alloc_id, address, port, weight, .. } = instance;
    BackendRoute { id, alloc_id, node: instance.node_name.clone(), address, port, proto, weight, state }
}

impl Edge {
    fn new(service: &RoutedService, matching: &[&Placed<'_>]) -> Self {
        let allocs = matching.iter().map(|placed| placed.instance.alloc_id).collect();
        Self { service: service.name.clone(), allocs }
    }
}

fn family_flag(families: Families) -> u16 {
    match families {
        Families::Both => 0,
        Families::Ipv4 => abi::VIP_ONLY_IPV4,
        Families::Ipv6 => abi::VIP_ONLY_IPV6,
    }
}

fn vip_key(addr: Be32, dialled: EdgePort) -> VipKey {
    VipKey { addr, port: Be16::new(dialled.port), proto: dialled.proto.number(), pad: 0 }
}

/// Protocols of an instance: always TCP, and UDP if one of its tags says so.
fn protos(instance: &Instance) -> impl Iterator<Item = Proto> + use<> {
    let udp = instance.tags.iter().any(|tag| tags::enables_udp(tag));
    [Some(Proto::Tcp), udp.then_some(Proto::Udp)].into_iter().flatten()
}

/// Identifies a service in backend entries. Stable across restarts, and never equal to [`HOST_PORT`].
fn service_tag(name: &str) -> u32 {
    (crate::maglev::member_key(name.as_bytes()) as u32).max(1)
}

/// Splits a range into the /26 blocks of the kernel's map. The catalog never assigns ranges smaller
/// than that.
fn split_block(range: &IpNet) -> Vec<Be32> {
    let IpNet::V4(range) = range else { return Vec::new() };
    let blocks = range.subnets(abi::BLOCK_PREFIX_LEN as u8);
    blocks
        .map(|blocks| blocks.take(BLOCKS_PER_RANGE_MAX).map(|block| block.network().into()).collect())
        .unwrap_or_default()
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
