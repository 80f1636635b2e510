//! Kernel ports: the frontends that `urlprefix-` tags open, and their conflicts with ports in use.
//!
//! They are at the node's own addresses, or at those of pools. Every node has the latter, so it serves an address from
//! the first packet that reaches it.

use super::{Compiler, Placed, PortOwner, balancing, be32, family_flag, vip_key};
use crate::problem::RouteProblemKind;
use crate::routes::{FrontendRoute, FrontendSource};
use crate::snapshot::Uplink;
use crate::tags::{KernelPort, KernelPortRoute, Proto};
use abi::{Be32, Ip6, VipKey};
use model::{Families, Instance, InstanceNetwork, RoutedService, RoutingSnapshot};
use route_tags::tag::Excerpt;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

/// The programs balance this port at no address.
const TUNNEL_PORT: KernelPort = KernelPort { port: 6081, proto: Proto::Udp };

impl<'a> Compiler<'a> {
    pub(super) fn add_kernel_ports(&mut self, service: &'a RoutedService, placed: &[Placed<'_>]) -> Vec<FrontendRoute> {
        let requested = self.kernel_port_routes(service);
        let Some(uplink) = &self.snapshot.uplink else { return Vec::new() };
        for route in requested.keys() {
            if let Some((address, interface)) =
                route.address.and_then(|only| uplink.closed_addresses.get_key_value(&only))
            {
                let at = (*address, route.port.port).into();
                self.report(&service.name, RouteProblemKind::ClosedInterface { at, interface: interface.clone() });
            }
        }

        let settings = balancing(service);
        let mut frontends = Vec::new();
        for ((port, addr), request) in self.kernel_port_requests(uplink, &requested) {
            let PortRequest { tags, families, is_from_pool } = request;
            let frontend_key = vip_key(addr, port);

            // Skip the port if the node, another service or another program has it at this address.
            let free = check_first_ipv6(uplink, frontend_key, families)
                .and_then(|()| check_kernel_port(uplink, frontend_key, port, is_from_pool, &self.kernel_ports));
            if let Err(kind) = free.and_then(|()| self.check_held(uplink, service, frontend_key, port)) {
                self.report(&service.name, kind);
                continue;
            }
            let Some(families) = self.free_families(&service.name, uplink, frontend_key, port, families) else {
                continue;
            };

            // Choose the instances whose tags ask for the port. The programs cannot forward to those at one of this
            // node's other addresses.
            let is_match = |placed: &&Placed<'_>| placed.proto == port.proto && has_tag(placed.instance, &tags);
            let (elsewhere, matching): (Vec<_>, Vec<_>) =
                placed.iter().filter(is_match).partition(|placed| uplink.is_other_address(placed.instance.address));
            if elsewhere.iter().any(|placed| (placed.key.addr, placed.key.port) == (addr, frontend_key.port)) {
                // The instance itself listens there.
                continue;
            }
            if let Some(Instance { address, port, .. }) = elsewhere.first().map(|placed| placed.instance) {
                self.report(&service.name, RouteProblemKind::OtherAddress { address: *address, port: *port });
            }
            self.kernel_ports.insert(frontend_key, PortOwner::new(service, &matching));

            // Add the frontend. If a local instance listens at its very address and port, the node's own sockets are
            // not redirected, so that health checks reach that instance.
            // An instance on the node's own address is assumed to listen on its IPv6 addresses, too.
            let at = if self.image.external_addrs.contains_key(&addr) { self.image.uplink.addr } else { addr };
            let is_here = matching.iter().any(|placed| (placed.key.addr, placed.key.port) == (at, frontend_key.port));
            let kind = match (is_from_pool, is_here) {
                (true, _) => abi::VIP_POOL_ADDR,
                (false, true) => abi::VIP_HOST_LISTENER,
                (false, false) => 0,
            };
            let flags = abi::VIP_NODE_ADDR | kind | family_flag(families) | self.per_packet_flag(&settings);
            let source = FrontendSource::KernelPort;
            frontends.extend(self.add_balanced_frontend(service, frontend_key, flags, &matching, source));
        }
        frontends
    }

    /// The addresses and ports of this node that the routes apply to, with the tags that ask for them.
    fn kernel_port_requests<'t>(
        &self,
        uplink: &Uplink,
        requested: &BTreeMap<KernelPortRoute, BTreeSet<&'t str>>,
    ) -> BTreeMap<(KernelPort, Be32), PortRequest<'t>> {
        let mut requests: BTreeMap<(KernelPort, Be32), PortRequest<'t>> = BTreeMap::new();
        for (route, tags) in requested {
            let is_ipv6 = route.address.is_some_and(|only| only.is_ipv6());
            // The entry of the node's own address also stands for its first IPv6 address, which may be a public one.
            let is_narrowed = is_ipv6 || route.address == Some(uplink.address);
            let families = route.address.filter(|_| is_narrowed).map_or(Families::Both, Families::of_address);
            // Without IPv6 in the overlay, the programs pass it to the kernel's stack.
            let is_served = !is_ipv6 || self.snapshot.routing.ipv6_prefix.is_some();

            // A route that names no address applies to all of the node's own. One that names an address applies
            // only if the node or a pool has it.
            let is_selected = |addr: &Be32| route.address.is_none_or(|only| self.image.map_key(only) == Some(*addr));
            let in_pool = route.address.filter(|only| self.snapshot.routing.addresses.assigned.contains_key(only));
            let in_pool = in_pool.and_then(|address| self.image.map_key(address));
            let is_from_pool = in_pool.is_some();
            for addr in uplink.addresses().chain(in_pool).filter(|addr| is_served && is_selected(addr)) {
                let empty = || PortRequest { tags: BTreeSet::new(), families, is_from_pool };
                let request = requests.entry((route.port, addr)).or_insert_with(empty);
                request.tags.extend(tags);
                request.families = request.families.merge(families);
            }
        }
        requests
    }

    /// The address families for which a port of the node is available. A program that listens on a single IPv6 address
    /// keeps the port there, which is reported to `owner`. `None` if no `requested` family is left.
    pub(super) fn free_families(
        &mut self,
        owner: &str,
        uplink: &Uplink,
        frontend_key: VipKey,
        port: KernelPort,
        requested: Families,
    ) -> Option<Families> {
        let Some(address) = uplink.held_ipv6_address(frontend_key, port) else { return Some(requested) };
        self.report(owner, RouteProblemKind::PortHeldAt((address, port.port).into()));
        // The node's own address also stands for its first IPv6 address.
        (be32(uplink.address) == Some(frontend_key.addr)).then_some(Families::Ipv4)
    }

    /// Fails if another program listens on the port of this address, which it keeps. If an instance of the service runs
    /// in this node's network, it may itself be that program.
    fn check_held(
        &self,
        uplink: &Uplink,
        service: &RoutedService,
        frontend_key: VipKey,
        requested: KernelPort,
    ) -> Result<(), RouteProblemKind> {
        let at = match self.image.external_addrs.get(&frontend_key.addr) {
            Some(ipv6) => IpAddr::V6((*ipv6).into()),
            None => IpAddr::V4(frontend_key.addr.into()),
        };
        let is_held = |address| uplink.held_ports.contains(&(address, requested));
        let mut here = service.instances.iter().filter(|one| one.node_id == self.snapshot.node_id);
        if !is_held(at) || here.any(|one| one.network == InstanceNetwork::Host && one.port == requested.port) {
            return Ok(());
        }

        if uplink.served_addresses().all(is_held) {
            Err(RouteProblemKind::PortHeld(requested))
        } else {
            Err(RouteProblemKind::PortHeldAt((at, requested.port).into()))
        }
    }

    /// The routes that a service asks for, each with its tags. An invalid tag is reported once.
    fn kernel_port_routes(&mut self, service: &'a RoutedService) -> BTreeMap<KernelPortRoute, BTreeSet<&'a str>> {
        let tags: BTreeSet<&str> = service.route_tags().map(String::as_str).collect();
        let mut routes: BTreeMap<KernelPortRoute, BTreeSet<&str>> = BTreeMap::new();
        for tag in tags {
            match route_tags::pools::routes(tag, &service.name, &self.snapshot.routing.addresses) {
                None => {}
                Some(Ok(opened)) => {
                    for route in opened {
                        routes.entry(route).or_default().insert(tag);
                    }
                }
                Some(Err(problem)) => {
                    self.report(&service.name, RouteProblemKind::Tag { tag: Excerpt::of(tag), problem });
                }
            }
        }
        routes
    }
}

/// The address from a pool that has this key in the kernel's maps, and the service at its port.
pub fn pool_service(routing: &RoutingSnapshot, key: IpAddr, port: KernelPort) -> Option<(IpAddr, &String)> {
    let has_key = |address: IpAddr| match address {
        IpAddr::V4(_) => address == key,
        IpAddr::V6(address) => Some(Ip6::from(address).surrogate()) == be32(key),
    };
    let (address, names) = routing.addresses.assigned.iter().find(|(address, _)| has_key(**address))?;

    // Services may share the address, so the port tells them apart.
    let opens_port = |tag: &String| {
        let route = crate::tags::parse(tag).and_then(Result::ok);
        route.is_some_and(|route| route.port == port && route.address.is_none_or(|only| only == *address))
    };
    let has_port =
        |name: &&String| routing.services.get(*name).is_some_and(|service| service.route_tags().any(opens_port));
    Some((*address, names.iter().find(has_port)?))
}

/// The tags that request an address and port of the node.
struct PortRequest<'a> {
    tags: BTreeSet<&'a str>,
    /// The clients' address families: the entry of an IPv4 address may also serve an IPv6 one.
    families: Families,
    is_from_pool: bool,
}

impl PortOwner {
    fn new(service: &RoutedService, matching: &[&Placed<'_>]) -> Self {
        let allocs = matching.iter().map(|placed| placed.instance.alloc_id).collect();
        Self { service: service.name.clone(), allocs }
    }
}

impl Uplink {
    /// The node's addresses at which tags open ports. The first one stands for the first IPv6 address, too.
    fn served_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        let more = self.secondary_addresses.iter().copied().map(IpAddr::V4);
        [self.address].into_iter().chain(more).chain(self.secondary_addresses_ipv6.iter().copied().map(IpAddr::V6))
    }

    /// Addresses at which external clients reach the node, its own one first. That is also the key of its first IPv6
    /// address; the others have surrogates.
    pub(super) fn addresses(&self) -> impl Iterator<Item = Be32> + '_ {
        let more = self.secondary_addresses.iter().map(|address| (*address).into());
        let surrogates = self.secondary_addresses_ipv6.iter().map(|address| Ip6::from(*address).surrogate());
        be32(self.address).into_iter().chain(more).chain(surrogates)
    }

    /// The IPv6 address that `frontend_key` stands for, if a program listens on the port at exactly this one.
    fn held_ipv6_address(&self, frontend_key: VipKey, requested: KernelPort) -> Option<Ipv6Addr> {
        let stands_for = |address: &Ipv6Addr| {
            if self.address_ipv6 == Some(*address) {
                be32(self.address) == Some(frontend_key.addr)
            } else {
                Ip6::from(*address).surrogate() == frontend_key.addr
            }
        };
        let held = self.held_ipv6.iter().filter(|(_, port)| *port == requested);
        held.map(|(address, _)| *address).find(stands_for)
    }

    /// Whether the programs know the node's own instances by this address, or by its surrogate.
    pub(super) fn is_own_address(&self, address: IpAddr) -> bool {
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

/// Refuses a route at the node's first IPv6 address alone. That shares its entry with the node's own address, whose
/// clients would be refused, and which no other service could have.
fn check_first_ipv6(uplink: &Uplink, frontend_key: VipKey, named: Families) -> Result<(), RouteProblemKind> {
    let own = uplink.address;
    let port = frontend_key.port.get();
    match uplink.address_ipv6 {
        Some(first) if named == Families::Ipv6 && be32(own) == Some(frontend_key.addr) => {
            Err(RouteProblemKind::FirstIpv6 { port, first, own })
        }
        _ => Ok(()),
    }
}

fn check_kernel_port(
    uplink: &Uplink,
    frontend_key: VipKey,
    requested: KernelPort,
    is_from_pool: bool,
    kernel_ports: &BTreeMap<VipKey, PortOwner>,
) -> Result<(), RouteProblemKind> {
    let port = requested.port;
    let is_withheld = || uplink.withheld_ports.iter().any(|ports| ports.contains(&port));
    let is_reserved = if is_from_pool {
        requested == TUNNEL_PORT
    } else {
        uplink.reserved_ports.contains(&requested) || is_withheld()
    };
    match kernel_ports.get(&frontend_key) {
        Some(owner) => Err(RouteProblemKind::PortTaken { port, holder: owner.service.clone() }),
        None if is_reserved => Err(RouteProblemKind::PortReserved { port }),
        None => Ok(()),
    }
}

fn has_tag(instance: &Instance, tags: &BTreeSet<&str>) -> bool {
    instance.tags.iter().any(|tag| tags.contains(tag.as_str()))
}
