//! The services `consul` and `nomad`, which the zone derives from the servers in the routing.

use model::discovery::builtin::{CONSUL, NOMAD};
use model::{Health, Index, NodeStatus, RoutedNode, RoutedService, RoutingSnapshot};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// A server is as healthy as the node on its machine, and in that node's datacenter. Without one, it is in `datacenter`.
pub fn server_services(routing: &RoutingSnapshot, datacenter: &str) -> Vec<Arc<RoutedService>> {
    let nodes: Vec<_> = routing.servers.addresses.iter().map(|(name, at)| node_of(routing, name, *at)).collect();
    let service = |name: &str| {
        let mut instances = routing.servers.instances(name, datacenter, Index(0));
        for (instance, node) in instances.iter_mut().zip(&nodes).filter_map(|(one, node)| Some((one, (*node)?))) {
            (instance.node_id, instance.node_name) = (node.id, node.name.clone());
            instance.datacenter.clone_from(&node.datacenter);
            instance.health = if node.status == NodeStatus::Down { Health::Critical } else { Health::Passing };
        }
        // Nothing listens on a virtual address of theirs, so none is ever answered.
        (!instances.is_empty()).then(|| Arc::new(RoutedService::new(name, Ipv4Addr::UNSPECIFIED, instances)))
    };
    [CONSUL, NOMAD].into_iter().filter_map(service).collect()
}

/// Whether a change of this node may change [`server_services`].
pub fn may_be_server(routing: &RoutingSnapshot, node: &RoutedNode) -> bool {
    routing.servers.addresses.iter().any(|(name, address)| node.name == *name || node.address == address.ip())
}

fn node_of<'a>(routing: &'a RoutingSnapshot, name: &str, address: SocketAddr) -> Option<&'a RoutedNode> {
    let named = routing.named_nodes().find(|node| node.name == name);
    named.or_else(|| routing.named_nodes().find(|node| node.address == address.ip()))
}
