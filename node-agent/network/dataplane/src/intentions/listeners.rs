//! The addresses and ports at which callers reach the instances of services.

use crate::allowlists::at_overlay_address;
use crate::compile::be32;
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
            self.further_addresses = further;
            moved.insert(snapshot.node_id);
        }
        let previous = std::mem::replace(&mut self.services, services.clone());
        let mut changed = BTreeSet::new();
        for change in previous.diff(services) {
            let (DiffItem::Add(name, _) | DiffItem::Update { new: (name, _), .. } | DiffItem::Remove(name, _)) = change;
            changed.insert(name);
        }
        if !moved.is_empty() {
            let has_moved = |one: &Arc<Instance>| one.network == InstanceNetwork::Host && moved.contains(&one.node_id);
            let affected = services.iter().filter(|(_, service)| service.instances.iter().any(has_moved));
            changed.extend(affected.map(|(name, _)| name));
        }

        let mut addresses = BTreeSet::new();
        for name in changed {
            let new = services
                .get(name)
                .map(|service| of_service(service, snapshot, &self.further_addresses))
                .unwrap_or_default();
            self.replace(Owner::Service(name.clone()), new, &mut addresses);
        }
        self.update_allocs(allocs, &snapshot.routing.nodes, &moved, &mut addresses);
        addresses
    }

    fn update_allocs(
        &mut self,
        allocs: &RoutedAllocs,
        nodes: &RoutedNodes,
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
            let new = allocs.get(&id).map(|alloc| of_alloc(alloc, nodes)).unwrap_or_default();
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
        let first = Listener {
            address,
            port: 0,
            service: String::new(),
            visibility: Visibility::Namespace,
            is_registered: false,
            is_announced: false,
        };
        let later = self.by_address.range((first, Owner::Service(String::new()))..).map(|(listener, _)| listener);
        later.take_while(move |listener| listener.address == address)
    }

    pub fn addresses(&self) -> impl Iterator<Item = Be32> {
        self.by_address.iter().map(|(listener, _)| listener.address)
    }
}

fn further_addresses(uplink: &Uplink) -> BTreeSet<IpAddr> {
    let open = uplink.secondary_addresses.iter().chain(&uplink.network_addresses).copied().map(IpAddr::V4);
    open.chain(uplink.closed_addresses.keys().copied()).collect()
}

fn of_service(service: &RoutedService, snapshot: &Snapshot, further: &BTreeSet<IpAddr>) -> BTreeSet<Listener> {
    let nodes = &snapshot.routing.nodes;
    let mut listeners = BTreeSet::new();
    for instance in &service.instances {
        let visibility = tags::visibility(instance);
        let is_registered = instance.is_registered();
        let mut addresses = addresses_of(instance, nodes);
        if let Some(overlay) = at_overlay_address(instance, nodes) {
            let here = further.iter().filter(|_| instance.node_id == snapshot.node_id);
            addresses.extend(here.map(|address| SocketAddr::new(*address, instance.port)).chain([overlay]));
        }
        for at in addresses {
            let Some(address) = be32(at.ip()) else { continue };
            let service = service.name.clone();
            listeners.insert(Listener {
                address,
                port: at.port(),
                service,
                visibility,
                is_registered,
                is_announced: false,
            });
        }
        if let Some((address, port)) = be32(instance.address).zip(instance.connect_port) {
            let visibility = Visibility::Published;
            listeners.insert(Listener {
                address,
                port,
                service: String::new(),
                visibility,
                is_registered,
                is_announced: false,
            });
        }
    }
    listeners
}

/// A lost allocation has none, because another one may have its ports by now.
fn of_alloc(alloc: &RoutedAlloc, nodes: &RoutedNodes) -> BTreeSet<Listener> {
    let mut listeners = BTreeSet::new();
    for announced in alloc.announced_ports.iter().filter(|_| !alloc.is_lost) {
        let visibility = tags::visibility_of_port(announced.is_static, &[]);
        let at_node = nodes.get(announced.node_id).map(|node| node.address).zip(announced.host_port);
        for (address, port) in at_node.into_iter().chain([(alloc.address, announced.port)]) {
            let Some(address) = be32(address).filter(|_| !address.is_loopback() && port != EVERY_PORT) else {
                continue;
            };
            let service = announced.service.clone();
            listeners.insert(Listener { address, port, service, visibility, is_registered: false, is_announced: true });
        }
    }
    listeners
}

/// The instance's own address and its host port. Any other address that it names may be somebody else's, whose callers it
/// must not be able to lock out.
fn addresses_of(instance: &Instance, nodes: &RoutedNodes) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    if instance.network == InstanceNetwork::External || instance.address.is_loopback() {
        return addresses;
    }
    if instance.port != 0 {
        addresses.push(SocketAddr::new(instance.address, instance.port));
    }
    if instance.network != InstanceNetwork::Bridge {
        return addresses;
    }
    if instance.vip_port == Some(EVERY_PORT) {
        addresses.push(SocketAddr::new(instance.address, EVERY_PORT));
    }
    let advertised = instance.advertised_addr();
    let is_at_node = nodes.get(instance.node_id).is_some_and(|node| node.address == advertised.ip());
    if is_at_node && advertised.port() != 0 && !advertised.ip().is_loopback() {
        addresses.push(advertised);
    }
    let hidden = nodes.get(instance.node_id).zip(instance.balancing.hidden_host_port);
    addresses.extend(hidden.map(|(node, port)| SocketAddr::new(node.address, port)));
    addresses
}
