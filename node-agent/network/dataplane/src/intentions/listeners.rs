//! The addresses and ports at which callers reach the instances of services.

use crate::allowlists::{at_overlay_address, key_of, overlay_address_at};
use crate::snapshot::{Snapshot, Uplink};
use crate::tags;
use abi::Be32;
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use model::{
    AllocId, EVERY_PORT, Instance, InstanceNetwork, NodeId, RoutedAlloc, RoutedAllocs, RoutedNodes, RoutedService,
    RoutedServices, Visibility,
};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Listener {
    /// For an IPv6 address, its surrogate.
    pub address: Be32,
    /// [`EVERY_PORT`] stands for all ports.
    pub port: u16,
    /// Empty for a port at which the mesh proxy decides.
    pub service: String,
    pub visibility: Visibility,
    /// The instance is no job's.
    pub is_registered: bool,
    /// Only the allocation is known so far, and not its instance.
    pub is_announced: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Service(String),
    Alloc(AllocId),
}

/// Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Listeners {
    services: RoutedServices,
    allocs: RoutedAllocs,
    by_owner: OrdMap<Owner, Arc<BTreeSet<Listener>>>,
    by_address: OrdSet<(Listener, Owner)>,
    /// This node's addresses besides its own and that in the overlay.
    further_addresses: BTreeSet<IpAddr>,
}

impl Listener {
    fn new(at: SocketAddr, service: &str, visibility: Visibility) -> Self {
        let service = service.to_owned();
        Self {
            address: key_of(at.ip()),
            port: at.port(),
            service,
            visibility,
            is_registered: false,
            is_announced: false,
        }
    }
}

impl Listeners {
    /// Follows the services and the allocations, and returns the addresses whose listeners have changed. `moved` are the nodes whose addresses
    /// have changed.
    pub fn update(
        &mut self,
        services: &RoutedServices,
        allocs: &RoutedAllocs,
        snapshot: &Snapshot,
        mut moved: BTreeSet<NodeId>,
    ) -> BTreeSet<Be32> {
        let further = snapshot.uplink.as_ref().map(further_addresses).unwrap_or_default();
        if further != self.further_addresses {
            self.further_addresses.clone_from(&further);
            let with_further = snapshot.routing.nodes.iter().filter(|node| !node.further_addresses.is_empty());
            moved.extend(with_further.map(|node| node.id).chain([snapshot.node_id]));
        }
        let machines = Machines { nodes: &snapshot.routing.nodes, own: snapshot.node_id, own_addresses: &further };
        let previous = std::mem::replace(&mut self.services, services.clone());
        let mut changed = BTreeSet::new();
        for change in previous.diff(services) {
            let (DiffItem::Add(name, _) | DiffItem::Update { new: (name, _), .. } | DiffItem::Remove(name, _)) = change;
            changed.insert(name);
        }
        if !moved.is_empty() {
            let has_moved = |one: &Arc<Instance>| moved.contains(&one.node_id);
            let affected = services.iter().filter(|(_, service)| service.instances.iter().any(has_moved));
            changed.extend(affected.map(|(name, _)| name));
        }

        let mut addresses = BTreeSet::new();
        for name in changed {
            let new = services.get(name).map(|service| of_service(service, machines)).unwrap_or_default();
            self.replace(Owner::Service(name.clone()), new, &mut addresses);
        }
        self.update_allocs(allocs, machines, &moved, &mut addresses);
        addresses
    }

    fn update_allocs(
        &mut self,
        allocs: &RoutedAllocs,
        machines: Machines<'_>,
        moved: &BTreeSet<NodeId>,
        addresses: &mut BTreeSet<Be32>,
    ) {
        let previous = std::mem::replace(&mut self.allocs, allocs.clone());
        let mut changed = BTreeSet::new();
        for change in previous.diff(allocs) {
            let (DiffItem::Add(id, _) | DiffItem::Update { new: (id, _), .. } | DiffItem::Remove(id, _)) = change;
            changed.insert(*id);
        }
        if !moved.is_empty() {
            let has_moved =
                |alloc: &&Arc<RoutedAlloc>| alloc.announced_ports.iter().any(|port| moved.contains(&port.node_id));
            changed.extend(allocs.values().filter(has_moved).map(|alloc| alloc.id));
        }
        for id in changed {
            let new = allocs.get(&id).map(|alloc| of_alloc(alloc, machines)).unwrap_or_default();
            self.replace(Owner::Alloc(id), new, addresses);
        }
    }

    /// Adds the addresses whose listeners change to `addresses`.
    fn replace(&mut self, owner: Owner, new: BTreeSet<Listener>, addresses: &mut BTreeSet<Be32>) {
        let old = self.by_owner.remove(&owner).unwrap_or_default();
        for gone in old.difference(&new) {
            self.by_address.remove(&(gone.clone(), owner.clone()));
            addresses.insert(gone.address);
        }
        for added in new.difference(&old) {
            self.by_address.insert((added.clone(), owner.clone()));
            addresses.insert(added.address);
        }
        if !new.is_empty() {
            self.by_owner.insert(owner, Arc::new(new));
        }
    }

    pub fn at(&self, address: Be32) -> impl Iterator<Item = &Listener> {
        let first = Listener::new(SocketAddr::new(IpAddr::V4(address.into()), 0), "", Visibility::Namespace);
        let later = self.by_address.range((first, Owner::Service(String::new()))..).map(|(listener, _)| listener);
        later.take_while(move |listener| listener.address == address)
    }

    pub fn addresses(&self) -> impl Iterator<Item = Be32> {
        self.by_address.iter().map(|(listener, _)| listener.address)
    }
}

fn further_addresses(uplink: &Uplink) -> BTreeSet<IpAddr> {
    let open = uplink.secondary_addresses.iter().chain(&uplink.network_addresses).copied().map(IpAddr::V4);
    let ipv6 = uplink.address_ipv6.iter().chain(&uplink.secondary_addresses_ipv6).copied().map(IpAddr::V6);
    open.chain(ipv6).chain(uplink.closed_addresses.keys().copied()).collect()
}

/// The nodes, and the further addresses of the own one.
#[derive(Clone, Copy)]
struct Machines<'a> {
    nodes: &'a RoutedNodes,
    own: NodeId,
    own_addresses: &'a BTreeSet<IpAddr>,
}

impl Machines<'_> {
    /// The addresses of a node besides its first. What another node has in common with this one leads to this one.
    fn further_addresses(self, id: NodeId) -> Vec<IpAddr> {
        if id == self.own {
            return self.own_addresses.iter().copied().collect();
        }
        let listed = self.nodes.get(id).into_iter().flat_map(|node| &node.further_addresses);
        listed.copied().filter(|address| !self.own_addresses.contains(address)).collect()
    }

    /// A port of a node at each of its addresses.
    fn at_node(self, id: NodeId, port: u16) -> impl Iterator<Item = SocketAddr> {
        let first = self.nodes.get(id).map(|node| node.address);
        first.into_iter().chain(self.further_addresses(id)).map(move |address| SocketAddr::new(address, port))
    }
}

fn of_service(service: &RoutedService, machines: Machines<'_>) -> BTreeSet<Listener> {
    let mut listeners = BTreeSet::new();
    for instance in &service.instances {
        let visibility = tags::visibility(instance);
        let is_registered = instance.is_registered();
        for at in addresses_of(instance, machines) {
            listeners.insert(Listener { is_registered, ..Listener::new(at, &service.name, visibility) });
        }
        if let Some(port) = instance.connect_port.filter(|_| instance.address.is_ipv4()) {
            let at = SocketAddr::new(instance.address, port);
            listeners.insert(Listener { is_registered, ..Listener::new(at, "", Visibility::Published) });
        }
    }
    listeners
}

/// A lost allocation has none, because another one may have its ports by now.
fn of_alloc(alloc: &RoutedAlloc, machines: Machines<'_>) -> BTreeSet<Listener> {
    let mut listeners = BTreeSet::new();
    for announced in alloc.announced_ports.iter().filter(|_| !alloc.is_lost) {
        let visibility = tags::visibility_of_port(announced.is_static, &[]);
        let own_address = if alloc.address.is_unspecified() {
            machines.nodes.get(announced.node_id).and_then(|node| overlay_address_at(node, announced.port))
        } else {
            Some(SocketAddr::new(alloc.address, announced.port))
        };
        let at_node = announced.host_port.into_iter().flat_map(|port| machines.at_node(announced.node_id, port));
        for at in at_node.chain(own_address).filter(|at| !at.ip().is_loopback() && at.port() != EVERY_PORT) {
            listeners.insert(Listener { is_announced: true, ..Listener::new(at, &announced.service, visibility) });
        }
    }
    listeners
}

/// The instance's own address, and its port at its node's. Any other address that it names may be somebody else's, whose
/// callers it must not be able to lock out.
fn addresses_of(instance: &Instance, machines: Machines<'_>) -> Vec<SocketAddr> {
    let own = SocketAddr::new(instance.address, instance.port);
    let is_further = |at: &SocketAddr| machines.further_addresses(instance.node_id).contains(&at.ip());
    let mut addresses = Vec::new();
    match instance.network {
        _ if instance.address.is_loopback() => {}
        // A port of a host network.
        InstanceNetwork::External => addresses.extend(Some(own).filter(|own| own.port() != 0 && is_further(own))),
        InstanceNetwork::Host => match at_overlay_address(instance, machines.nodes) {
            Some(overlay) => addresses.extend(machines.at_node(instance.node_id, instance.port).chain([overlay])),
            None => addresses.extend(Some(own).filter(|own| own.port() != 0)),
        },
        InstanceNetwork::Bridge => {
            addresses.extend(Some(own).filter(|own| own.port() != 0));
            if instance.vip_port == Some(EVERY_PORT) {
                addresses.push(SocketAddr::new(instance.address, EVERY_PORT));
            }
            let advertised = Some(instance.advertised_addr()).filter(|at| at.port() != 0 && !at.ip().is_loopback());
            let first = machines.nodes.get(instance.node_id).map(|node| node.address);
            let shown = advertised.filter(|at| first == Some(at.ip())).map(|at| at.port());
            for port in shown.into_iter().chain(instance.balancing.hidden_host_port) {
                addresses.extend(machines.at_node(instance.node_id, port));
            }
            addresses.extend(advertised.filter(is_further));
        }
    }
    addresses
}
