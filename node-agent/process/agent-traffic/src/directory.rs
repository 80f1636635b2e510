//! Finds services and instances by address. A directory is made for the addresses of one interval, by one pass over the
//! routing, so a node keeps no index of the whole catalog, and an idle one does not look at it.

use model::{Instance, InstanceNetwork, NodeId, RoutedNode, RoutedService, RoutingSnapshot};
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use traffic::Caller;

pub struct Directory<'a> {
    routing: &'a RoutingSnapshot,
    by_address: HashMap<IpAddr, Entry<'a>>,
}

#[derive(Default)]
struct Entry<'a> {
    /// The service whose virtual address this is.
    service: Option<&'a RoutedService>,
    /// The region whose service has this virtual address here.
    region: Option<&'a str>,
    /// Ordered by service.
    instances: Vec<&'a Instance>,
}

impl<'a> Directory<'a> {
    /// Knows only these addresses.
    pub fn new(routing: &'a RoutingSnapshot, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        let entry = |address| (registered_form(routing, address), Entry::default());
        let mut by_address: HashMap<_, _> = addresses.into_iter().map(entry).collect();
        if by_address.is_empty() {
            return Self { routing, by_address };
        }
        for service in routing.services.values() {
            if let Some(entry) = by_address.get_mut(&service.vip) {
                entry.service = Some(&**service);
            }
            for instance in &service.instances {
                by_address.entry(instance.address).and_modify(|entry| entry.instances.push(instance));
            }
        }
        for import in routing.federation.imports.values() {
            for vip in import.vips.values() {
                by_address.entry(*vip).and_modify(|entry| entry.region = Some(import.region.as_str()));
            }
        }
        Self { routing, by_address }
    }

    pub fn region_at(&self, vip: IpAddr) -> Option<&'a str> {
        self.by_address.get(&vip)?.region
    }

    pub fn pool_service(&self, key: IpAddr, port: dataplane::KernelPort) -> Option<(IpAddr, &'a String)> {
        dataplane::pool_service(self.routing, key, port)
    }

    pub fn service_at(&self, vip: IpAddr) -> Option<&'a RoutedService> {
        self.by_address.get(&vip)?.service
    }

    /// The instances at an address and port, ordered by service. Port zero stands for every port.
    pub fn instances_at(&self, address: SocketAddr) -> impl Iterator<Item = &'a Instance> {
        let entry = self.by_address.get(&registered_form(self.routing, address.ip()));
        let instances = entry.into_iter().flat_map(|entry| &entry.instances).copied();
        let port = address.port();
        instances.filter(move |instance| port == 0 || instance.port == port || instance.connect_port == Some(port))
    }

    pub fn instance_of(&self, service: &str, address: SocketAddr) -> Option<&'a Instance> {
        self.instances_at(address).find(|instance| instance.service == service)
    }

    /// The first service of the allocation with this address, which must not be a node's.
    pub fn caller_at(&self, address: IpAddr) -> Option<Caller> {
        let own = self.instances_at((address, 0).into()).next()?;
        let identity = self.routing.mesh.allocs.get(&own.alloc_id).and_then(|alloc| alloc.identities.first());
        Some(Caller::of_identity(identity.unwrap_or(&own.service)))
    }

    /// The node on which an instance runs; `None` if it is outside the cluster.
    pub fn node_of(instance: &Instance) -> Option<NodeId> {
        (instance.network != InstanceNetwork::External || instance.address.is_loopback()).then_some(instance.node_id)
    }

    /// The node that has this address, or gives it to its allocations.
    pub fn node_at(&self, address: IpAddr) -> Option<NodeId> {
        let address = registered_form(self.routing, address);
        let has_it = |node: &&Arc<RoutedNode>| {
            node.address == address || node.blocks.iter().any(|block| block.contains(&address))
        };
        self.routing.nodes.iter().find(has_it).map(|node| node.id)
    }

    /// Whether the address is a node's own, on the uplink or in the overlay.
    pub fn is_node(&self, address: IpAddr) -> bool {
        let address = registered_form(self.routing, address);
        let mut nodes = self.routing.nodes.iter();
        nodes.any(|node| node.address == address || model::overlay_address(&node.blocks) == Some(address))
    }

    pub fn is_slot(&self, port: u16) -> bool {
        self.routing.slots.at(port).is_some()
    }
}

/// Instances are registered with the IPv4 address that an IPv6 address of the overlay is mapped from.
fn registered_form(routing: &RoutingSnapshot, address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(mapped) if routing.ipv6_prefix.is_some_and(|prefix| prefix.network().contains(&mapped)) => {
            Ipv4Addr::from_bits(mapped.to_bits() as u32).into()
        }
        other => other,
    }
}
