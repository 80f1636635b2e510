//! Finds the services behind the addresses in flows and events.

use crate::ApiState;
use model::{Generation, InstanceNetwork, NodeId, RoutingSnapshot, overlay_address};
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// An index of one routing. Where services share an address, the first by name has it.
#[derive(Default)]
pub(super) struct Directory {
    pub generation: Generation,
    vips: HashMap<IpAddr, Arc<str>>,
    instances: HashMap<SocketAddr, Arc<str>>,
    /// The addresses that belong to one allocation alone.
    allocations: HashMap<IpAddr, Arc<str>>,
    /// This node's own addresses in the overlay.
    own: Vec<IpAddr>,
}

impl Directory {
    pub fn of_agent(agent: &ApiState) -> Self {
        let routing = agent.routing.borrow().clone();
        routing.map(|routing| Self::new(&routing, agent.description.node().id)).unwrap_or_default()
    }

    fn new(routing: &RoutingSnapshot, node_id: NodeId) -> Self {
        let with_ipv6 = |address: IpAddr| {
            let mapped = routing.ipv6_prefix.and_then(|prefix| prefix.map_ip(address));
            [address].into_iter().chain(mapped.map(IpAddr::V6))
        };
        let own = routing.nodes.get(node_id).and_then(|node| overlay_address(&node.blocks));
        let own = own.into_iter().flat_map(with_ipv6).collect();
        let mut directory = Self { generation: routing.generation, own, ..Self::default() };
        for service in routing.services.values().rev() {
            let name: Arc<str> = service.name.as_str().into();
            directory.vips.extend(with_ipv6(service.vip).map(|vip| (vip, name.clone())));
            for instance in &service.instances {
                for address in with_ipv6(instance.address) {
                    directory.instances.insert((address, instance.port).into(), name.clone());
                    if instance.network == InstanceNetwork::Bridge {
                        directory.allocations.insert(address, name.clone());
                    }
                }
            }
        }
        directory
    }

    /// The service of a flow; empty if there is none.
    pub fn service(&self, original_dst: Option<IpAddr>, backend: SocketAddr) -> &str {
        let by_vip = original_dst.and_then(|original_dst| self.vips.get(&original_dst));
        by_vip.or_else(|| self.instances.get(&backend)).map_or("", |name| name)
    }

    /// The service of the allocation that has this address; empty if there is none.
    pub fn caller(&self, client: IpAddr) -> &str {
        self.allocations.get(&client).map_or("", |name| name)
    }

    /// A client that may reach `destination` if that is a virtual address, which are closed to the outside.
    pub fn client_of_vip(&self, destination: IpAddr) -> Option<IpAddr> {
        self.vips.get(&destination)?;
        self.own.iter().copied().find(|own| own.is_ipv4() == destination.is_ipv4())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Instance, JobId, MappedIpv6Prefix, RoutedNode, RoutedService};

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn service(name: &str, vip: &str, address: &str, network: InstanceNetwork) -> RoutedService {
        let instance = Instance {
            service: name.to_owned(),
            job_id: JobId::new("", name),
            node_name: String::new(),
            datacenter: String::new(),
            address: ip(address),
            network,
            ..fixtures::instance()
        };
        RoutedService::new(name, ip(vip), [instance])
    }

    fn directory() -> (Directory, MappedIpv6Prefix) {
        let node = RoutedNode {
            datacenter: String::new(),
            address: ip("10.0.0.11"),
            blocks: vec!["10.64.0.0/26".parse().unwrap()],
            ..fixtures::routed_node()
        };
        let services = RoutedService::by_name([
            service("admin", "10.43.0.1", "10.64.0.2", InstanceNetwork::Bridge),
            service("db", "10.43.0.2", "10.0.0.11", InstanceNetwork::Host),
            service("web", "10.43.0.3", "10.64.0.2", InstanceNetwork::Bridge),
        ]);
        let id = node.id;
        let prefix = MappedIpv6Prefix::of_cluster(b"a certificate");
        let nodes = [Arc::new(node)].into();
        let routing = RoutingSnapshot { nodes, services, ipv6_prefix: Some(prefix), ..RoutingSnapshot::default() };
        (Directory::new(&routing, id), prefix)
    }

    #[test]
    fn a_flow_belongs_to_the_service_of_its_vip_or_else_of_its_instance() {
        let (directory, _) = directory();
        let service = |original_dst, backend: &str| directory.service(Some(ip(original_dst)), backend.parse().unwrap());
        assert_eq!(service("10.43.0.3", "10.64.0.2:8080"), "web");
        assert_eq!(service("10.0.0.12", "10.0.0.11:8080"), "db");
        assert_eq!(service("10.0.0.12", "10.64.0.9:8080"), "");
    }

    #[test]
    fn a_nodes_address_is_no_services_own() {
        let (directory, _) = directory();
        assert_eq!([directory.caller(ip("10.64.0.2")), directory.caller(ip("10.0.0.11"))], ["admin", ""]);
    }

    #[test]
    fn a_vip_is_traced_from_inside_the_cluster() {
        let (directory, prefix) = directory();
        let mapped = |text| IpAddr::V6(prefix.map_ip(ip(text)).unwrap());
        assert_eq!(directory.client_of_vip(ip("10.43.0.3")), Some(ip("10.64.0.1")));
        assert_eq!(directory.client_of_vip(mapped("10.43.0.3")), Some(mapped("10.64.0.1")));
        assert_eq!(directory.client_of_vip(ip("10.0.0.11")), None, "a kernel port is open to the outside");
    }
}
