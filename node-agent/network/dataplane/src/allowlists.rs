//! Applies `mesh.allow` to the instances' own addresses. Virtual addresses, kernel ports and host ports have it in their
//! frontends.

use abi::{Be32, Ip6};
use ipnet::IpNet;
use model::{
    EVERY_PORT, Instance, InstanceNetwork, NodeId, RoutedNode, RoutedNodes, RoutedService, RoutingSnapshot,
    overlay_address,
};
use port_access::{Clients, Entries};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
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
    /// Likewise for its allocations with an address, by that address and the port.
    pub unlisted: Vec<(IpAddr, u16, Vec<IpNet>)>,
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
        if restricted.is_empty() && own.announced.is_empty() && own.unlisted.is_empty() {
            return lists;
        }

        // A port admits the clients of all its services.
        for service in &restricted {
            let listed = service.balancing().allow;
            for instance in &service.instances {
                let admitted = admitted_at(instance, service, &listed, routing, own);
                for address in addresses_of(instance, routing, own) {
                    lists.admit(address, port_of(instance), &admitted);
                }
                for at in tunnelled_host_ports(instance, routing, own) {
                    lists.admit(at.ip(), at.port(), &with_allocations(&admitted, routing.nodes.get(own.id)));
                }
            }
        }

        for (address, port, listed) in &own.unlisted {
            let admitted = past_host_port(Clients::of(listed.iter().copied()), (*address, *port), routing, own);
            lists.admit(*address, *port, &admitted);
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
            for address in addresses_of(instance, routing, own) {
                let Some(ports) = lists.ports.get_mut(&address) else { continue };
                if port_of(instance) == EVERY_PORT {
                    ports.values_mut().for_each(|admitted| *admitted = None);
                }
                ports.insert(port_of(instance), None);
            }
            for at in tunnelled_host_ports(instance, routing, own) {
                if let Some(ports) = lists.ports.get_mut(&at.ip()) {
                    ports.remove(&at.port());
                }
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

    fn admit(&mut self, address: IpAddr, port: u16, clients: &Clients) {
        let known = self.ports.entry(address).or_default().entry(port).or_default();
        *known = Some(known.take().unwrap_or_default().union(clients));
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
            let key = key_of(*address);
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

/// The key under which the maps have the rules of an address.
pub(crate) fn key_of(address: IpAddr) -> Be32 {
    match address {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ip6::from(address).surrogate(),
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
fn addresses_of(instance: &Instance, routing: &RoutingSnapshot, own: &OwnNode) -> Vec<IpAddr> {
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
        _ => {
            let Some(overlay) = at_overlay_address(instance, &routing.nodes) else { return vec![instance.address] };
            let further = routing.nodes.get(instance.node_id).into_iter().flat_map(|node| &node.further_addresses);
            let elsewhere = further.copied().filter(|address| !own.addresses.contains(address));
            elsewhere.chain([overlay.ip(), instance.address]).collect()
        }
    }
}

/// Where else a task in its node's network answers, as it usually listens at all addresses.
pub(crate) fn at_overlay_address(instance: &Instance, nodes: &RoutedNodes) -> Option<SocketAddr> {
    let node = nodes.get(instance.node_id).filter(|node| node.address == instance.address)?;
    overlay_address_at(node, instance.port).filter(|_| instance.network == InstanceNetwork::Host)
}

/// The nameserver's port at that address is the node's, whatever a job says.
pub(crate) fn overlay_address_at(node: &RoutedNode, port: u16) -> Option<SocketAddr> {
    const DNS_PORT: u16 = 53;
    let address = overlay_address(&node.blocks).filter(|_| ![0, DNS_PORT].contains(&port))?;
    Some(SocketAddr::new(address, port))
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
    past_host_port(Clients::of(ranges), (instance.address, instance.port), routing, own)
}

/// Adds the clients that a host port lets through to this address and port.
fn past_host_port(admitted: Clients, at: (IpAddr, u16), routing: &RoutingSnapshot, own: &OwnNode) -> Clients {
    if !own.behind_host_ports.contains(&at) {
        return admitted;
    }
    with_allocations(&admitted, routing.nodes.iter().map(AsRef::as_ref))
}

/// A host port admits the allocations of those of these nodes that the list admits, and they keep their addresses.
fn with_allocations<'a>(admitted: &Clients, nodes: impl IntoIterator<Item = &'a RoutedNode>) -> Clients {
    let listed_nodes = nodes.into_iter().filter(|node| admitted.contains(node.address));
    admitted.union(&Clients::of(listed_nodes.flat_map(|node| node.blocks.iter().copied())))
}

/// The host ports of an instance on another node, if the mesh may carry connections past their frontends.
fn tunnelled_host_ports(instance: &Instance, routing: &RoutingSnapshot, own: &OwnNode) -> Vec<SocketAddr> {
    if instance.node_id == own.id || instance.network != InstanceNetwork::Bridge {
        return Vec::new();
    }
    let Some(alloc) = routing.mesh.allocs.get(&instance.alloc_id) else { return Vec::new() };
    let Some(node) = routing.nodes.get(instance.node_id) else { return Vec::new() };
    let ports = alloc.ports.iter().filter(|port| port.host_port != 0 && port.to == instance.port);
    ports.map(|port| SocketAddr::new(port.host_address.unwrap_or(node.address), port.host_port)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Balancing, JobId, MeshAlloc, MeshPort};
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    const OWN: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 11);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn instance(address: &str, port: u16, allow: &[&str]) -> Instance {
        let balancing =
            Balancing { allow: allow.iter().map(|range| range.parse().unwrap()).collect(), ..Balancing::default() };
        let network = if address.starts_with("10.64.") { InstanceNetwork::Bridge } else { InstanceNetwork::Host };
        Instance { address: ip(address), port, network, balancing, vip_port: None, ..fixtures::instance() }
    }

    /// Each instance gets a service of its own. Port 9000 of the allocations has a host port.
    fn allowlists(instances: Vec<Instance>) -> impl Fn(&str, &str, u16) -> bool {
        let id = fixtures::instance().node_id;
        let node = RoutedNode {
            id,
            address: OWN.into(),
            blocks: vec!["10.64.0.0/24".parse().unwrap()],
            ..fixtures::routed_node()
        };
        let mut routing = RoutingSnapshot { nodes: [Arc::new(node)].into(), ..RoutingSnapshot::default() };
        for (number, instance) in (1..).zip(instances) {
            let service = RoutedService::new(format!("s{number}"), [10, 43, 0, number], vec![instance]);
            routing.services.insert(service.name.clone(), Arc::new(service));
        }
        let blocks = vec!["10.64.1.0/24".parse().unwrap()];
        let other =
            RoutedNode { id: NodeId::from_random(99), address: ip("10.0.0.12"), blocks, ..fixtures::routed_node() };
        let ports = vec![MeshPort { host_port: 7053, host_address: None, to: 53, service: None }];
        let in_mesh = MeshAlloc {
            id: fixtures::instance().alloc_id,
            node_id: other.id,
            namespace: String::new(),
            address: None,
            identities: Vec::new(),
            ports,
        };
        routing.mesh.allocs.insert(in_mesh.id, Arc::new(in_mesh));
        routing.nodes = routing.nodes.iter().cloned().chain([Arc::new(other)]).collect();
        let own = OwnNode {
            id,
            addresses: [OWN.into(), ip("203.0.113.5")].into(),
            reserved_ports: [22].into(),
            behind_host_ports: [(ip("10.64.0.2"), 9000)].into(),
            announced: [(6379, vec![ip("10.0.0.50").into()])].into(),
            unlisted: vec![(ip("10.64.0.9"), 6379, vec![ip("10.64.0.3").into()])],
        };
        let lists = Allowlists::new(&routing, &own);
        move |client, to, port| {
            lists.at(ip(to), port).is_none_or(|listed| listed.contains(ip(client)) || lists.nodes.contains(ip(client)))
        }
    }

    #[test]
    fn an_allowlist_covers_an_instances_own_address_except_for_nodes() {
        let admits = allowlists(vec![
            instance("10.64.0.2", 5432, &["10.0.0.0/24"]),
            instance("10.64.0.2", 9000, &["10.0.0.0/24"]),
        ]);
        let at =
            |port| ["10.0.0.50", "10.64.0.1", "10.64.0.3", "192.0.2.1"].map(|client| admits(client, "10.64.0.2", port));
        assert_eq!(at(5432), [true, true, false, false]);
        assert_eq!(at(9000), [true, true, true, false], "its host port admits the allocations of listed nodes");
        assert_eq!(at(80), [true; 4]);
    }

    #[test]
    fn the_mesh_carries_no_unlisted_allocation_to_another_nodes_host_port() {
        let admitted_with = |range| {
            let admits =
                allowlists(vec![Instance { node_id: NodeId::from_random(99), ..instance("10.64.1.2", 53, &[range]) }]);
            ["10.64.0.3", "10.64.0.4"].map(|client| admits(client, "10.0.0.12", 7053))
        };
        assert_eq!(admitted_with("10.0.0.100/32"), [false, false]);
        assert_eq!(admitted_with("10.64.0.3/32"), [true, false]);
        assert_eq!(admitted_with("10.0.0.11/32"), [true, true], "their node is listed");
    }

    #[test]
    fn a_task_in_the_nodes_network_is_covered_at_all_its_addresses() {
        let registered = Instance { job_id: JobId::in_default(""), ..instance("10.0.0.11", 2222, &["10.0.0.50/32"]) };
        let opening = Instance { job_id: JobId::in_default(""), ..instance("10.0.0.11", 5432, &[]) };
        let instances = [5432, 22].map(|port| instance("10.0.0.11", port, &["10.0.0.50/32"]));
        let admits = allowlists(instances.into_iter().chain([registered, opening]).collect());
        for address in ["10.0.0.11", "203.0.113.5"] {
            assert_eq!(["10.0.0.50", "10.0.0.51"].map(|client| admits(client, address, 5432)), [true, false]);
            assert_eq!([22, 2222].map(|port| admits("10.0.0.51", address, port)), [true; 2]);
        }
    }

    #[test]
    fn a_task_in_another_nodes_network_is_covered_at_that_nodes_overlay_address() {
        let elsewhere =
            |port| Instance { node_id: NodeId::from_random(99), ..instance("10.0.0.12", port, &["10.0.0.50/32"]) };
        let admits = allowlists(vec![elsewhere(5432), elsewhere(53)]);
        assert_eq!([5432, 53].map(|port| admits("10.64.0.3", "10.64.1.1", port)), [false, true]);
    }

    #[test]
    fn a_tasks_own_list_applies_until_the_routing_has_its_instance() {
        let clients_with = |instances| {
            let admits = allowlists(instances);
            ["10.0.0.50", "10.0.0.51"].map(|client| admits(client, "10.0.0.11", 6379))
        };
        assert_eq!(clients_with(vec![]), [true, false]);
        assert_eq!(clients_with(vec![instance("10.0.0.11", 6379, &["10.0.0.51/32"])]), [false, true]);
        assert_eq!(clients_with(vec![instance("10.0.0.11", 6379, &[])]), [true, true]);
    }

    #[test]
    fn an_allocations_list_applies_before_the_routing_has_its_instance() {
        let admits = allowlists(vec![]);
        assert_eq!(["10.64.0.3", "10.64.0.4"].map(|client| admits(client, "10.64.0.9", 6379)), [true, false]);
    }

    #[test]
    fn a_port_stays_open_for_a_service_without_a_list() {
        let every_port = Instance { vip_port: Some(EVERY_PORT), ..instance("10.64.0.2", 0, &[]) };
        let admits = allowlists(vec![instance("10.64.0.2", 5432, &["127.0.0.1/32"]), every_port]);
        assert!(admits("10.64.0.3", "10.64.0.2", 5432));
    }
}
