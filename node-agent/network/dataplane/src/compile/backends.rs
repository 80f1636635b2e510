//! Gives the instances of a service their entries in the backend map.

use super::{Compiler, Placed, eligible, protos, service_tag, table_full};
use crate::indices::{BackendKey, Table};
use crate::problem::RouteProblemKind;
use crate::routes::{BackendRoute, BackendState};
use crate::tags::{self, Proto};
use abi::{Backend, Be16, Be32, Ip6};
use model::{EVERY_PORT, Health, Instance, InstanceNetwork, RoutedService};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

impl<'a> Compiler<'a> {
    pub(super) fn route(&self, placed: &Placed<'_>, slow_start: Duration) -> BackendRoute {
        let grows = self.assigner.active_time(placed.key).is_some_and(|age| age < slow_start);
        let state = match BackendState::of(placed.instance) {
            BackendState::Active if grows => BackendState::SlowStart,
            state => state,
        };
        route(placed.instance, placed.proto, placed.id, state)
    }

    /// Instances on nodes that are down.
    pub(super) fn down_backends(&self, service: &'a RoutedService) -> impl Iterator<Item = BackendRoute> {
        let lost =
            service.instances.iter().filter(|one| one.network != InstanceNetwork::External && self.is_node_down(one));
        let down = |(one, proto): (&Instance, Proto)| route(one, proto, abi::BACKEND_NONE, BackendState::Down);
        lost.flat_map(|one| protos(one).map(move |proto| (&**one, proto))).map(down)
    }

    pub(super) fn is_node_down(&self, instance: &Instance) -> bool {
        self.peers.is_down(instance.node_id)
    }

    pub(super) fn place_instances(&mut self, service: &'a RoutedService) -> Vec<Placed<'a>> {
        let tag = service_tag(&service.name);
        let mut placed = Vec::new();
        for instance in &service.instances {
            for proto in protos(instance) {
                match self.place(instance, proto, tag) {
                    Ok(entry) => placed.extend(entry),
                    Err(kind) => self.report(&service.name, kind),
                }
            }
        }
        self.flag_backends(&placed);
        placed
    }

    /// Gives the instance an entry in the backend map. `None` if its node is down: then it gets no packets,
    /// whatever the catalog says about its health.
    fn place(
        &mut self,
        instance: &'a Instance,
        proto: Proto,
        tag: u32,
    ) -> Result<Option<Placed<'a>>, RouteProblemKind> {
        if instance.address.is_unspecified() || instance.port == 0 || instance.address.is_loopback() {
            return unaddressable(instance);
        }

        // Find the instance's node. An external instance at this node's address has to be treated as local, because
        // packets to the node's own address never leave it.
        let is_own = self.snapshot.uplink.as_ref().is_some_and(|uplink| uplink.is_own_address(instance.address));
        let (network, node) = match instance.network {
            InstanceNetwork::External if is_own => (InstanceNetwork::Host, Some(abi::NODE_SELF)),
            InstanceNetwork::External => (InstanceNetwork::External, Some(abi::NODE_EXTERNAL)),
            network => (network, self.peers.index(instance.node_id)),
        };
        let Some(node) = node else { return self.unplaced(instance) };

        // Find the backend's key, and by that its id.
        let addr = match instance.address {
            IpAddr::V4(address) => address.into(),
            // A process of this node listens at all of its addresses, or it cannot be reached.
            IpAddr::V6(_) if is_own => self.image.uplink.addr,
            IpAddr::V6(address) => self.external_ipv6(address, network)?,
        };
        // An instance that serves every port receives packets at the original destination port.
        let port = if instance.vip_port == Some(EVERY_PORT) { EVERY_PORT } else { instance.port };
        let key = BackendKey { addr, port: Be16::new(port), proto: proto.number(), service: tag };
        let id = self.assigner.backend(key).map_err(|full| self.on_table_full(full))?;

        // Write the entry. `flag_backends` adds the flags that depend on the service's other instances.
        let local = if node == abi::NODE_SELF { abi::BACKEND_LOCAL } else { 0 };
        let location = match network {
            InstanceNetwork::Bridge => 0,
            InstanceNetwork::Host => abi::BACKEND_HOST,
            InstanceNetwork::External => abi::BACKEND_EXTERNAL,
        };
        let BackendKey { addr, port, proto: number, service } = key;
        self.image.backends.insert(id, Backend { addr, port, proto: number, flags: local | location, node, service });
        Ok(Some(Placed { instance, key, id, proto }))
    }

    /// The surrogate IPv4 address for the IPv6 address of an external instance.
    fn external_ipv6(&mut self, address: Ipv6Addr, network: InstanceNetwork) -> Result<Be32, RouteProblemKind> {
        let is_reachable =
            self.snapshot.uplink.as_ref().is_none_or(|uplink| uplink.address_ipv6.is_some() || !uplink.has_interface());
        if network != InstanceNetwork::External || !is_reachable || self.snapshot.routing.ipv6_prefix.is_none() {
            return Err(RouteProblemKind::NoIpv6Uplink { address });
        }

        let address = Ip6::from(address);
        let is_full = self.image.external_ipv6.len() == abi::maps::EXTERNAL_BACKENDS_MAX as usize;
        match self.image.external_ipv6.get(&address.surrogate()) {
            Some(existing) if *existing == address => {}
            Some(existing) => {
                return Err(RouteProblemKind::SurrogateCollision {
                    address: address.into(),
                    other: (*existing).into(),
                });
            }
            None if is_full => return Err(self.on_table_full(Table::ExternalIpv6.full(1))),
            None => {
                self.image.external_ipv6.insert(address.surrogate(), address);
            }
        }
        Ok(address.surrogate())
    }

    fn unplaced(&self, instance: &Instance) -> Result<Option<Placed<'a>>, RouteProblemKind> {
        let address = instance.address;
        let port = instance.port;
        let node = instance.node_name.clone();
        if self.peers.is_down(instance.node_id) {
            Ok(None)
        } else if self.peers.is_known(instance.node_id) {
            // The node is up, but has got no index.
            Err(table_full(Table::Nodes))
        } else {
            Err(RouteProblemKind::NodeUnknown { address, port, node })
        }
    }

    /// Marks backends that get no new flows. Two registrations may share a backend: it is draining only if
    /// both are, and critical only if both are.
    fn flag_backends(&mut self, placed: &[Placed<'_>]) {
        let eligible_ids: BTreeSet<u32> = eligible(placed.iter()).iter().map(|placed| placed.id).collect();
        let works = |placed: &&Placed<'_>| placed.instance.health != Health::Critical;
        let working: BTreeSet<u32> = placed.iter().filter(works).map(|placed| placed.id).collect();
        for idle in placed.iter().filter(|placed| !eligible_ids.contains(&placed.id)) {
            if let Some(backend) = self.image.backends.get_mut(&idle.id) {
                let critical = if working.contains(&idle.id) { 0 } else { abi::BACKEND_CRITICAL };
                backend.flags |= abi::BACKEND_DRAINING | critical;
            }
        }
    }
}

/// Skips an instance without address or port. That is a problem only if its tags or its VIP port ask
/// for a route.
fn unaddressable<'a>(instance: &Instance) -> Result<Option<Placed<'a>>, RouteProblemKind> {
    let wants_route =
        instance.vip_port.is_some() || instance.tags.iter().any(|tag| matches!(tags::parse(tag), Some(Ok(_))));
    let Instance { address, port, alloc_id, .. } = *instance;
    if wants_route { Err(RouteProblemKind::NoAddress { address, port, alloc_id }) } else { Ok(None) }
}

fn route(instance: &Instance, proto: Proto, id: u32, state: BackendState) -> BackendRoute {
    let &Instance { alloc_id, address, port, weight, .. } = instance;
    BackendRoute { id, alloc_id, node: instance.node_name.clone(), address, port, proto, weight, state }
}
