//! Host ports: frontends that forward to one local allocation. A kernel port with the same number takes precedence.

use super::{Compilation, Compiler, KernelPort, be32, family_flag, policy_flag, vip_key};
use crate::indices::{BackendKey, RingMember, TableFull};
use crate::intentions::Intentions;
use crate::maglev::Member;
use crate::problem::RouteProblemKind;
use crate::routes::{BackendRoute, FrontendRoute, FrontendSource};
use crate::snapshot::{LocalEndpoint, Uplink};
use crate::tags::Proto;
use abi::{Backend, Be16, Be32, Endpoint, VipKey};
use ipnet::IpNet;
use model::alloc::{TCP_ONLY, UDP_ONLY};
use model::{AllocId, AllocatedPort, Balancing, EVERY_PORT, Families, NodeId, RoutedService};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Service tag of backends behind mapped host ports.
pub(crate) const HOST_PORT: u32 = 0;

/// The frontends of a local allocation, independent of services.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct HostPorts {
    pub alloc_id: AllocId,
    /// Frontends with the allocation's port that they forward to.
    pub frontends: Vec<(u16, FrontendRoute)>,
    pub vip_keys: Vec<(VipKey, u32)>,
    pub backends: BTreeSet<u32>,
    /// [`LocalEndpoint::allow`]
    pub allow: Vec<(u16, Vec<IpNet>)>,
}

impl HostPorts {
    pub fn to(&self, backend: &BackendRoute) -> impl Iterator<Item = &FrontendRoute> {
        let port = backend.port;
        let proto = backend.proto;
        let targets = move |(to, frontend): &&(u16, FrontendRoute)| *to == port && frontend.proto == proto;
        self.frontends.iter().filter(targets).map(|(_, frontend)| frontend)
    }

    pub fn numbers(&self) -> impl Iterator<Item = u16> + '_ {
        self.frontends.iter().map(|(_, frontend)| frontend.port)
    }
}

/// Client restrictions of services, by the address and port of their local instances. They also apply
/// to host ports of those instances, which would otherwise bypass them.
#[derive(Clone, Debug, PartialEq, Default)]
pub(super) struct Allowlists(BTreeMap<AllowlistKey, Vec<IpNet>>);

/// Address and port of an instance, and its service. The port [`EVERY_PORT`] stands for all ports.
type AllowlistKey = (IpAddr, u16, String);

impl Allowlists {
    /// Adds the restrictions of a service. They apply whatever the health of its instances, because their
    /// host ports can always be reached.
    pub fn add(&mut self, service: &RoutedService, node: NodeId, allow: Vec<IpNet>) {
        for instance in service.instances.iter().filter(|one| one.node_id == node && one.port != 0) {
            let port = if instance.vip_port == Some(EVERY_PORT) { EVERY_PORT } else { instance.port };
            // The service's list may lack that of an instance that does not serve yet.
            let own = &instance.balancing.allow;
            let allow = if own.iter().all(|range| allow.contains(range)) { &allow } else { own };
            if !allow.is_empty() {
                self.0.insert((instance.address, port, service.name.clone()), allow.clone());
            }
        }
    }

    pub fn extend(&mut self, others: Self) {
        self.0.extend(others.0);
    }

    /// The restrictions at an instance's address that belong to other services.
    pub fn of_others(&self, address: IpAddr, services: &BTreeSet<String>) -> Self {
        let others = self.at(address).filter(|((.., service), _)| !services.contains(service));
        Self(others.map(|(key, allow)| (key.clone(), allow.clone())).collect())
    }

    pub fn remove(&mut self, services: &BTreeSet<String>) {
        self.0.retain(|(.., service), _| !services.contains(service));
    }

    /// Addresses of instances that these services restrict.
    pub fn addresses_of<'a>(&'a self, services: &'a BTreeSet<String>) -> impl Iterator<Item = IpAddr> + 'a {
        self.0.keys().filter(|(.., service)| services.contains(service)).map(|(address, ..)| *address)
    }

    /// Clients that may reach the port. As in [`Balancing::merge`], that is the union of the services' allowlists.
    /// `unlisted`: the allowlists of services that the routing does not list.
    fn allow(&self, address: IpAddr, port: u16, unlisted: &[(u16, Vec<IpNet>)]) -> Vec<IpNet> {
        let listed = self.at(address).map(|((_, key, _), allow)| (key, allow));
        let all = listed.chain(unlisted.iter().map(|(key, allow)| (key, allow)));
        let here = all.filter(|(key, _)| [port, EVERY_PORT].contains(key));
        let allow: BTreeSet<IpNet> = here.flat_map(|(_, allow)| allow).copied().collect();
        allow.into_iter().collect()
    }

    fn at(&self, address: IpAddr) -> impl Iterator<Item = (&AllowlistKey, &Vec<IpNet>)> {
        self.0.range((address, 0, String::new())..).take_while(move |((key, ..), _)| *key == address)
    }
}

/// A host port of an allocation. There is one for each protocol, because a job file does not specify
/// it.
#[derive(Clone, Copy)]
pub(super) struct PortMapping {
    to: u16,
    port: KernelPort,
    pub frontend_key: VipKey,
    families: Families,
}

/// All addresses and ports at which external clients reach an allocation's own ports.
pub(super) fn port_mappings(uplink: &Uplink, endpoint: &LocalEndpoint) -> Vec<PortMapping> {
    let mut mappings = Vec::new();
    for allocated in &endpoint.ports {
        let addresses = addresses_of(uplink, allocated);
        // The key of the node's own address also stands for its first IPv6 address, which may be a public one.
        let families = allocated.address.map_or(Families::Both, Families::of_address);
        for (proto, excluding) in [(Proto::Tcp, UDP_ONLY), (Proto::Udp, TCP_ONLY)] {
            if allocated.label.ends_with(excluding) {
                continue;
            }
            let port = KernelPort { port: allocated.host_port, proto };
            for addr in &addresses {
                mappings.push(PortMapping { to: allocated.to, port, frontend_key: vip_key(*addr, port), families });
            }
        }
    }
    mappings
}

/// The addresses at which a host port is served: the one that it names, or all of the uplink's that belong to none.
fn addresses_of(uplink: &Uplink, port: &AllocatedPort) -> Vec<Be32> {
    match port.address {
        // The programs would also serve it to neighbours that address their packets there.
        Some(address) if address.is_loopback() => Vec::new(),
        Some(address) => be32(address).into_iter().collect(),
        None => uplink.addresses().filter(|addr| has_default_host_ports(uplink, *addr)).collect(),
    }
}

fn has_default_host_ports(uplink: &Uplink, key: Be32) -> bool {
    let is_further = uplink.kernel_port_addresses.iter().any(|address| match *address {
        IpAddr::V4(address) => Be32::from(address) == key,
        IpAddr::V6(address) => abi::Ip6::from(address).surrogate() == key,
    });
    !is_further && !uplink.network_addresses.contains(&key.into())
}

/// A host port at one of its addresses. The programs only see what comes in by the uplink, so the kernel has to forward
/// the rest to the allocation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardedPort {
    pub at: SocketAddr,
    pub proto: Proto,
    pub to: SocketAddr,
    /// Clients that may use the port; empty for all.
    pub allow: Vec<IpNet>,
}

impl Compilation {
    /// The host ports at all of their addresses.
    pub fn forwarded_ports(&self) -> BTreeSet<ForwardedPort> {
        let mut forwarded = BTreeSet::new();
        for (address, ports) in &self.host_ports {
            for (to, frontend) in &ports.frontends {
                forwarded.insert(ForwardedPort {
                    at: SocketAddr::new(frontend.address, frontend.port),
                    proto: frontend.proto,
                    to: SocketAddr::new(*address, *to),
                    allow: clients_of(&self.allowlists, &self.indices.intentions, (*address, *to), &ports.allow),
                });
            }
        }
        forwarded
    }
}

impl Compiler<'_> {
    /// Adds a local allocation and its host ports. Services must have been added before, because their kernel
    /// ports take precedence.
    pub(super) fn add_endpoint(&mut self, address: IpAddr, endpoint: &LocalEndpoint) {
        let Some(addr) = be32(address) else { return };
        let LocalEndpoint { alloc_id, ifindex, mac, host_mac, .. } = *endpoint;
        self.image.endpoints.insert(addr, Endpoint { ifindex, mac, host_mac });

        let Some(uplink) = &self.snapshot.uplink else { return };
        let mut ports = HostPorts {
            alloc_id,
            frontends: Vec::new(),
            vip_keys: Vec::new(),
            backends: BTreeSet::new(),
            allow: endpoint.allow.clone(),
        };
        for mapping in port_mappings(uplink, endpoint) {
            if self.is_shadowed(alloc_id, &mapping) {
                continue;
            }
            let Some(families) = self.available_families(alloc_id, uplink, &mapping) else { continue };
            let allow = clients_of(&self.allowlists, &self.intentions, (address, mapping.to), &ports.allow);
            match self.add_host_port(&mut ports, addr, &mapping, families, allow) {
                Ok(frontend) => ports.frontends.push((mapping.to, frontend)),
                Err(full) => {
                    let kind = self.on_table_full(full);
                    self.report(&name_of(alloc_id), kind);
                }
            }
        }
        ports.vip_keys = std::mem::take(&mut self.pending_keys);
        self.host_ports.insert(address, ports);
    }

    /// Whether a kernel port shadows the host port. Reported, unless the kernel port forwards to the same allocation.
    fn is_shadowed(&mut self, alloc_id: AllocId, mapping: &PortMapping) -> bool {
        let Some(owner) = self.kernel_ports.get(&mapping.frontend_key) else { return false };
        if !owner.allocs.contains(&alloc_id) {
            let service = owner.service.clone();
            self.report(&service, RouteProblemKind::HostPortShadowed { port: mapping.port.port, alloc_id });
        }
        true
    }

    /// The address families whose packets to the port can reach the allocation. The node itself may use the port, or a
    /// program at this address alone, which is reported.
    fn available_families(&mut self, alloc_id: AllocId, uplink: &Uplink, mapping: &PortMapping) -> Option<Families> {
        let PortMapping { port, frontend_key, families, .. } = *mapping;
        if uplink.reserved_ports.contains(&port) {
            self.report(&name_of(alloc_id), RouteProblemKind::PortReserved { port: port.port });
            return None;
        }
        // At the node's own address, such a program has kept the allocation from starting.
        let address = IpAddr::V4(frontend_key.addr.into());
        if address != uplink.address && uplink.held_ports.contains(&(address, port)) {
            self.report(&name_of(alloc_id), RouteProblemKind::PortHeldAt((address, port.port).into()));
            return None;
        }
        if families == Families::Ipv4 {
            return Some(families);
        }
        self.free_families(&name_of(alloc_id), uplink, frontend_key, port, families)
    }

    fn add_host_port(
        &mut self,
        ports: &mut HostPorts,
        addr: Be32,
        mapping: &PortMapping,
        families: Families,
        allow: Vec<IpNet>,
    ) -> Result<FrontendRoute, TableFull> {
        // The allocation's port is a backend of its own, which belongs to no service.
        let proto = mapping.port.proto.number();
        let key = BackendKey { addr, port: Be16::new(mapping.to), proto, service: HOST_PORT };
        let id = self.assigner.backend(key)?;
        let flags = abi::BACKEND_LOCAL;
        let backend = Backend { addr, port: key.port, proto, flags, node: abi::NODE_SELF, service: HOST_PORT };
        self.image.backends.insert(id, backend);
        // Recorded at once, so that it is removed with the allocation even if the frontend does not fit.
        ports.backends.insert(id);

        // The host port is a frontend whose ring has only that backend.
        let members = vec![RingMember { member: Member { key: key.member_key(), weight: 1 }, id }];
        let name = name_of(ports.alloc_id);
        let source = FrontendSource::HostPort;
        let settings = Balancing { allow, ..Balancing::default() };
        let flags = abi::VIP_NODE_ADDR | family_flag(families) | policy_flag(&settings);
        let frontend = self.add_frontend(&name, mapping.frontend_key, flags, members, source)?;
        self.add_policy(&name, mapping.frontend_key, frontend.ring, &settings);
        Ok(frontend)
    }
}

/// Clients that may reach an allocation's port through a host port; empty for all.
///
/// Allocations of other nodes arrive with their node's address. So an allowlist that admits this node admits its
/// allocations too, and the verdict does not depend on where a caller runs. A port that intentions protect is limited to
/// this node's addresses and `mesh.allow`; callers on other nodes get there by [`super::remote_ports`].
fn clients_of(
    allowlists: &Allowlists,
    intentions: &Intentions,
    (address, port): (IpAddr, u16),
    unlisted: &[(u16, Vec<IpNet>)],
) -> Vec<IpNet> {
    let mut allow = allowlists.allow(address, port, unlisted);
    if intentions.is_guarded(address, port) || intentions.own_address().is_some_and(|own| admits(&allow, own)) {
        allow.extend(intentions.own_ranges());
    }
    allow
}

pub(super) fn admits(allow: &[IpNet], client: IpAddr) -> bool {
    allow.iter().any(|range| range.contains(&client))
}

/// Name under which an allocation's problems are reported.
pub(super) fn name_of(alloc: AllocId) -> String {
    format!("allocation {}", alloc.short())
}
