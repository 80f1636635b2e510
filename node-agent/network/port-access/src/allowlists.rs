//! Applies `mesh.allow` to the instances' own addresses. Virtual addresses, kernel ports and host ports have it in their
//! frontends.

use crate::clients::Clients;
use crate::entries::Entries;
use abi::{Be32, Ip6};
use ipnet::IpNet;
use model::{EVERY_PORT, Instance, InstanceNetwork, NodeId, RoutedService, RoutingSnapshot, overlay_address};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// A reply to a datagram cannot be told from a call, so a list for every port leaves out those of clients.
const SERVER_PORTS: RangeInclusive<u16> = 0..=32_767;

/// What the lists depend on besides the routing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnNode {
    pub id: NodeId,
    /// Those of all its interfaces but loopback.
    pub addresses: BTreeSet<IpAddr>,
    /// The ports of the node itself, which no job can close.
    pub reserved_ports: BTreeSet<u16>,
    /// The addresses and ports of its allocations to which a host port leads.
    pub behind_host_ports: BTreeSet<(IpAddr, u16)>,
    /// The lists at the ports of its tasks in its own network. The routing has their instances only after they have started,
    /// and then takes precedence.
    pub announced: BTreeMap<u16, Vec<IpNet>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allowlists {
    /// By address and port. `None` is an exception from a list for every port.
    ports: BTreeMap<IpAddr, BTreeMap<u16, Option<Clients>>>,
    nodes: Clients,
}

impl Allowlists {
    pub fn new(routing: &RoutingSnapshot, own: &OwnNode) -> Self {
        let mut lists = Self::default();
        let restricted: Vec<&RoutedService> =
            routing.services.values().map(AsRef::as_ref).filter(|one| has_list(one)).collect();
        if restricted.is_empty() && own.announced.is_empty() {
            return lists;
        }

        // A port admits the clients of all its services.
        for service in &restricted {
            let listed = service.balancing().allow;
            for instance in &service.instances {
                let admitted = admitted_at(instance, service, &listed, routing, own);
                for address in addresses_of(instance, own) {
                    let known = lists.ports.entry(address).or_default().entry(port_of(instance)).or_default();
                    *known = Some(known.take().unwrap_or_default().union(&admitted));
                }
            }
        }

        for (port, listed) in own.announced.iter().filter(|(port, _)| !own.reserved_ports.contains(port)) {
            for address in &own.addresses {
                let ports = lists.ports.entry(*address).or_default();
                ports.entry(*port).or_insert_with(|| Some(Clients::of(listed.iter().copied())));
            }
        }

        // A port stays open if one of its services has no list.
        let others = routing.services.values().filter(|service| !has_list(service));
        for instance in others.flat_map(|service| &service.instances) {
            for address in addresses_of(instance, own) {
                let Some(ports) = lists.ports.get_mut(&address) else { continue };
                if port_of(instance) == EVERY_PORT {
                    ports.values_mut().for_each(|admitted| *admitted = None);
                }
                ports.insert(port_of(instance), None);
            }
        }
        lists.ports.retain(|_, ports| ports.values().any(Option::is_some));

        // Health checks and the ingress connect from the nodes, and so do clients whose address a node has replaced.
        let of_nodes =
            routing.nodes.iter().flat_map(|node| overlay_address(&node.blocks).into_iter().chain([node.address]));
        let all = of_nodes.chain(own.addresses.iter().copied()).chain(routing.addresses.assigned.keys().copied());
        lists.nodes = Clients::of(all.map(IpNet::from));
        lists
    }

    /// Whether a change of this service may change the lists.
    pub fn depend_on(&self, service: &RoutedService) -> bool {
        has_list(service) || service.instances.iter().any(|instance| self.restricts(instance.address))
    }

    pub fn is_empty(&self) -> bool {
        self.ports.is_empty()
    }

    pub fn restricts(&self, address: IpAddr) -> bool {
        self.ports.contains_key(&address)
    }

    /// The clients that may connect besides the nodes. `None` for everybody.
    pub fn at(&self, address: IpAddr, port: u16) -> Option<&Clients> {
        let ports = self.ports.get(&address)?;
        ports.get(&port).or_else(|| ports.get(&EVERY_PORT).filter(|_| SERVER_PORTS.contains(&port)))?.as_ref()
    }

    pub fn add_to(&self, entries: &mut Entries) {
        for (address, ports) in &self.ports {
            let key = match *address {
                IpAddr::V4(address) => Be32::from(address),
                IpAddr::V6(address) => Ip6::from(address).surrogate(),
            };
            for (port, admitted) in ports {
                let range = if *port == EVERY_PORT { SERVER_PORTS } else { *port..=*port };
                entries.add_instance(key, range, admitted.as_ref());
            }
        }
        if !self.is_empty() {
            entries.set_nodes(&self.nodes);
        }
    }
}

fn has_list(service: &RoutedService) -> bool {
    service.instances.iter().any(|instance| !instance.balancing.allow.is_empty())
}

fn port_of(instance: &Instance) -> u16 {
    let has_every_port = instance.network == InstanceNetwork::Bridge && instance.vip_port == Some(EVERY_PORT);
    if has_every_port { EVERY_PORT } else { instance.port }
}

/// Anybody can register a service at any port, which must neither close nor open that.
fn addresses_of(instance: &Instance, own: &OwnNode) -> Vec<IpAddr> {
    let is_bridged = instance.network == InstanceNetwork::Bridge;
    let is_nodes_port = !is_bridged && (instance.port == 0 || own.reserved_ports.contains(&instance.port));
    let has_no_port = instance.port == 0 && instance.vip_port != Some(EVERY_PORT);
    if instance.is_registered() || instance.address.is_loopback() || is_nodes_port || has_no_port {
        return Vec::new();
    }
    match instance.network {
        // Such a task usually listens at all of the node's addresses.
        InstanceNetwork::Host if instance.node_id == own.id => own.addresses.iter().copied().collect(),
        InstanceNetwork::External if !own.addresses.contains(&instance.address) => Vec::new(),
        _ => vec![instance.address],
    }
}

fn admitted_at(
    instance: &Instance,
    service: &RoutedService,
    listed: &[IpNet],
    routing: &RoutingSnapshot,
    own: &OwnNode,
) -> Clients {
    // An allocation that is chosen as its own backend sees the service as its client.
    let ranges = listed.iter().chain(&instance.balancing.allow).copied().chain([service.vip.into()]);
    let admitted = Clients::of(ranges);
    if !own.behind_host_ports.contains(&(instance.address, instance.port)) {
        return admitted;
    }
    // A host port admits the allocations of the nodes that the list admits, and they keep their addresses.
    let listed_nodes = routing.nodes.iter().filter(|node| admitted.contains(node.address));
    admitted.union(&Clients::of(listed_nodes.flat_map(|node| node.blocks.iter().copied())))
}
