//! Routing on a node whose only address is loopback, as under `meshctl dev` without an uplink.
//!
//! Instances in such a node's own network are registered at 127.0.0.1, which means something else inside an allocation.
//! DNS and the data path therefore use the node's overlay address for them, and the firewall forwards their ports from
//! there to loopback. Loopback addresses of other nodes' instances are never touched, so they stay unroutable.

use model::{Families, Instance, InstanceNetwork, NodeId, RoutingSnapshot, overlay_address};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

/// Replaces 127.0.0.1 by the node's overlay address in the node's own instances. Returns the addresses that have to be
/// forwarded to loopback.
pub fn use_overlay_address(routing: &mut RoutingSnapshot, node: NodeId) -> BTreeSet<SocketAddrV4> {
    let mut forwarded = BTreeSet::new();
    let own = routing.nodes.get(node);
    let Some(IpAddr::V4(overlay)) = own.and_then(|own| overlay_address(&own.blocks)) else { return forwarded };
    let is_affected = |instance: &Instance| {
        instance.node_id == node
            && [instance.address, instance.advertised_addr().ip()].contains(&Ipv4Addr::LOCALHOST.into())
    };
    let affected = routing.services.values().filter(|service| service.instances.iter().any(|one| is_affected(one)));
    for mut service in affected.cloned().collect::<Vec<_>>() {
        for instance in Arc::make_mut(&mut service).instances.iter_mut().filter(|one| is_affected(one)) {
            forwarded.extend(readdress(Arc::make_mut(instance), overlay));
        }
        routing.services.insert(service.name.clone(), service);
    }
    forwarded
}

/// Returns the instance's new address if it has to be forwarded to a program on the node.
fn readdress(instance: &mut Instance, overlay_address: Ipv4Addr) -> Option<SocketAddrV4> {
    if let Some(model::Advertised::Address(advertised)) = &mut instance.advertised_addr
        && advertised.ip() == Ipv4Addr::LOCALHOST
    {
        advertised.set_ip(overlay_address.into());
    }
    if instance.address != Ipv4Addr::LOCALHOST {
        return None;
    }
    instance.address = overlay_address.into();
    // Only IPv4 is forwarded, and not every client tries a second address.
    if instance.balancing.families == Families::Both {
        instance.balancing.families = Families::Ipv4;
    }
    // The node's resolver listens on this port of the overlay address.
    let is_forwarded =
        instance.network == InstanceNetwork::Host && ![0, crate::stack::DNS_PORT].contains(&instance.port);
    is_forwarded.then_some(SocketAddrV4::new(overlay_address, instance.port))
}
