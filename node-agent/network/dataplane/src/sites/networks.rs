//! Instances in other networks of the region: the addresses by which this node reaches them, and when it does.

use super::Layout;
use super::layout::FarNode;
use model::node::topology::{SITE_KEY, is_remote_endpoint};
use model::{Balancing, Health, Instance, InstanceNetwork, RoutedService, overlay_address};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The service with its instances in other networks as remote endpoints. Those that no tunnel leads to are left out.
pub(super) fn with_remote_endpoints(service: &RoutedService, layout: &Layout) -> RoutedService {
    let localize = |instance: &Arc<Instance>| {
        let is_lost = instance.network != InstanceNetwork::External && layout.unreachable.contains(&instance.node_id);
        match far_node(instance, layout) {
            Some(node) => {
                let is_unreachable = is_lost || !layout.reaches_network(&node.network);
                remote_endpoint(instance, node, is_unreachable).map(Arc::new)
            }
            None if is_lost => Some(Arc::new(Instance { health: Health::Critical, ..Instance::clone(instance) })),
            None => Some(Arc::clone(instance)),
        }
    };
    with_instances(service, service.instances.iter().filter_map(localize).collect())
}

/// The service with the instances that packets can reach.
pub(super) fn without_far(service: &RoutedService, layout: &Layout) -> RoutedService {
    let keep = |instance: &Arc<Instance>| match far_node(instance, layout) {
        None => Some(Arc::clone(instance)),
        Some(_) if instance.balancing.allow.is_empty() => None,
        // Without an address it gets no backend, but its `mesh.allow` still protects the virtual address.
        Some(_) => Some(Arc::new(Instance {
            address: Ipv4Addr::UNSPECIFIED.into(),
            port: 0,
            vip_port: None,
            tags: Vec::new(),
            health: Health::Critical,
            connect_port: None,
            ..Instance::clone(instance)
        })),
    };
    with_instances(service, service.instances.iter().filter_map(keep).collect())
}

/// `None` if this node reaches the instance directly. An address that a program has registered for something else,
/// such as a managed database, belongs to no network.
pub(super) fn far_node<'a>(instance: &Instance, layout: &'a Layout) -> Option<&'a FarNode> {
    let is_elsewhere = |node: &FarNode| {
        instance.network == InstanceNetwork::External && instance.is_registered() && instance.address != node.address
    };
    layout.far.get(&instance.node_id).filter(|node| !is_elsewhere(node))
}

pub fn is_serving(instance: &Instance) -> bool {
    instance.is_active() && instance.weight > 0
}

/// Each instance's weight for new connections, which is 0 in other networks while a nearer one serves the same port.
pub(super) fn near_weights(instances: &[&Instance]) -> Vec<u16> {
    let near = instances.iter().filter(|instance| is_serving(instance) && !is_remote_endpoint(instance));
    let near_ports: BTreeSet<Option<u16>> = near.map(|instance| instance.vip_port).collect();
    let is_used = |one: &Instance| is_serving(one) && !(is_remote_endpoint(one) && near_ports.contains(&one.vip_port));
    instances.iter().map(|instance| if is_used(instance) { instance.weight } else { 0 }).collect()
}

pub(super) fn with_instances(service: &RoutedService, instances: Vec<Arc<Instance>>) -> RoutedService {
    let RoutedService { name, vip, ports, scaling, held, .. } = service;
    RoutedService {
        name: name.clone(),
        vip: *vip,
        instances,
        ports: ports.clone(),
        scaling: scaling.clone(),
        held: held.clone(),
    }
}

/// Overlay addresses are unique in the region, and nodes' own addresses are not.
fn remote_endpoint(instance: &Instance, node: &FarNode, is_lost: bool) -> Option<Instance> {
    let address = match instance.network {
        InstanceNetwork::Bridge => instance.address,
        InstanceNetwork::Host if instance.address.is_loopback() => return None,
        InstanceNetwork::Host => overlay_address(&node.blocks)?,
        InstanceNetwork::External => return None,
    };
    let mut meta = instance.meta.clone();
    meta.insert(SITE_KEY.to_owned(), node.network.clone());
    let health = if is_lost { Health::Critical } else { instance.health };
    let balancing = Balancing { direct: false, ..instance.balancing.clone() };
    Some(Instance { address, advertised_addr: None, meta, health, balancing, ..instance.clone() })
}
