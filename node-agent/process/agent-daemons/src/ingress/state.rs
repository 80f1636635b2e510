//! The inputs of the ingress as a value, and the message that takes the ingress from one such value to the next.

use agent_core::cluster::client::Entries;
use agent_core::datapath::{OpenPorts, TUNNEL_PORT};
use dataplane::Failing;
use ingress::{AllocationRanges, Family, NodeState, OverrideList, ServiceHealth, SlotInstances, Update};
use ipnet::IpNet;
use model::node::topology::is_remote_endpoint;
use model::{Families, Instance, InstanceNetwork, NodeChange, NodeId, RoutedNode, RoutingSnapshot};
use ordered::CollectMap;
use route_tags::{Overrides, ServiceTags};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// The number of nodes that `/health/SERVICE` tries to reach.
const PROBES_MAX: usize = 3;
/// The number of instances that it tries while the routes may be stale.
const PORTS_MAX: usize = 8;

/// Operators' route overrides, as stored and as parsed.
#[derive(Debug, Default, PartialEq)]
pub struct RouteOverrides {
    pub entries: Entries,
    pub parsed: Overrides,
}

/// The node whose ingress it is.
#[derive(Clone, Copy, Debug)]
pub struct OwnNode {
    pub id: NodeId,
    /// Loopback is its only address.
    pub is_loopback_only: bool,
}

#[derive(Clone, Debug)]
pub struct IngressState {
    pub own: OwnNode,
    pub routing: RoutingSnapshot,
    pub overrides: Arc<RouteOverrides>,
    pub is_drained: bool,
    /// Some of this was saved by an earlier run of the agent.
    pub is_restored: bool,
    /// The routing is straight from the disk, so it may be older than the ingress's, and avoids nothing.
    pub has_saved_routing: bool,
    pub is_disconnected: bool,
    pub lacks_kernel_routes: bool,
    /// The kernel ports at the node's address; `None` if they are not known.
    pub open_ports: Option<OpenPorts>,
    /// The ports at which the ingress passes connections through.
    pub tcp_ports: Arc<[u16]>,
    /// Whether the ingress has a port for TLS.
    pub has_tls: bool,
}

impl RouteOverrides {
    pub fn parse(entries: Entries) -> Self {
        let texts: Vec<_> = entries.iter().map(|(key, text)| (key, String::from_utf8_lossy(text))).collect();
        let parsed = Overrides::parse(texts.iter().map(|(key, text)| (key.as_str(), &**text)));
        Self { entries, parsed }
    }
}

impl IngressState {
    /// The HTTP routes of all services that have any.
    pub fn service_routes(&self) -> Vec<ServiceTags> {
        self.names().into_iter().filter_map(|name| self.routes_of(name)).collect()
    }

    /// The message that replaces whatever the ingress has.
    pub fn full_update(&self) -> Update {
        let health = self.names().into_iter().map(|name| (name.to_owned(), self.health(name)));
        let health =
            health.chain(self.slot_checks().into_iter().map(|(name, health)| (name, Some(health)))).collect_map();
        let parsed = &self.overrides.parsed;
        Update {
            is_full: true,
            services: self.service_routes(),
            health,
            allocation_ranges: Some(self.allocation_ranges()),
            overrides: OverrideList { lines: parsed.lines().to_vec(), problems: parsed.problems.clone() },
            ..self.empty_update()
        }
    }

    /// The message for an ingress that has `older`; `None` if nothing has changed for it.
    pub fn update_from(&self, previous: &IngressState) -> Option<Update> {
        if previous.overrides != self.overrides {
            return Some(self.full_update());
        }
        let mut update = self.empty_update();
        for (old, new) in previous.routing.services_changed(&self.routing) {
            let Some(name) = new.or(old).map(|service| service.name.as_str()) else { continue };
            match (previous.routes_of(name), self.routes_of(name)) {
                (old, Some(new)) if old.as_ref() != Some(&new) => update.services.push(new),
                (Some(_), None) => update.removed.push(name.to_owned()),
                _ => {}
            }
            let health = self.health(name);
            if health != previous.health(name) {
                update.health.insert(name.to_owned(), health);
            }
        }
        let old_checks = previous.slot_checks();
        let new_checks = self.slot_checks();
        for name in
            old_checks.keys().chain(new_checks.keys()).filter(|name| old_checks.get(*name) != new_checks.get(*name))
        {
            update.health.insert(name.clone(), new_checks.get(name).cloned());
        }
        if previous.open_ports != self.open_ports {
            for name in self.services_at_changed_ports(previous) {
                update.health.insert(name.to_owned(), self.health(name));
            }
        }
        let old = &previous.routing;
        let new = &self.routing;
        let has_new_blocks = NodeChange::between(&old.nodes, &new.nodes).iter().any(NodeChange::affects_addresses);
        if has_new_blocks || old.ipv6_prefix != new.ipv6_prefix {
            update.allocation_ranges =
                Some(self.allocation_ranges()).filter(|ranges| *ranges != previous.allocation_ranges());
        }
        let has_same_services = update.services.is_empty() && update.removed.is_empty() && update.health.is_empty();
        let has_same_node = previous.is_drained == self.is_drained && previous.node_state() == update.node;
        (!has_same_services || !has_same_node || update.allocation_ranges.is_some()).then_some(update)
    }

    /// The message that changes no route.
    pub fn empty_update(&self) -> Update {
        let generation = self.routing.generation.0;
        let is_drained = self.is_drained;
        Update { generation, is_drained, node: self.node_state(), ..Update::default() }
    }

    fn node_state(&self) -> NodeState {
        NodeState {
            lost: self.unreachable_ranges(),
            is_restored: self.has_saved_routing,
            is_disconnected: self.is_disconnected,
            lacks_kernel_routes: self.lacks_kernel_routes,
            mesh_policy: self.routing.mesh.policy.index.0,
        }
    }

    fn allocation_ranges(&self) -> AllocationRanges {
        let mapped = self.routing.ipv6_prefix.map(|prefix| prefix.network().into());
        AllocationRanges::new(self.routing.nodes.iter().flat_map(|node| node.blocks.iter().copied()).chain(mapped))
    }

    fn names(&self) -> BTreeSet<&str> {
        self.routing.services.keys().map(String::as_str).chain(self.overrides.parsed.services()).collect()
    }

    fn routes_of(&self, name: &str) -> Option<ServiceTags> {
        let service = self.routing.services.get(name).map(|service| &**service);
        let loopback_node = self.own.is_loopback_only.then_some(self.own.id);
        Some(ServiceTags::of(name, service, &self.overrides.parsed, loopback_node)?.on_node(self.own.id, service))
    }

    /// The health of this node's slots, by the names of their checks. A check fails only to send the load balancer to nodes
    /// with an instance: the ingress can serve a slot anywhere.
    fn slot_checks(&self) -> BTreeMap<String, ServiceHealth> {
        let own = self.routing.nodes.get(self.own.id);
        let names = LazyCell::new(|| slots::health_names(&self.routing));
        let mut checks = BTreeMap::new();
        for port in own.into_iter().flat_map(|node| slots::announced_ports(&node.meta)) {
            let slot = self.routing.slots.at(port).filter(|slot| !slot.wanted.routes.is_empty());
            let service = slot.and_then(|slot| self.routing.services.get(&slot.service));
            let serving = service.into_iter().flat_map(|service| &service.instances).filter(|one| one.is_active());
            let nodes: BTreeSet<NodeId> = serving.map(|one| one.node_id).collect();
            let is_elsewhere = !nodes.is_empty() && !nodes.contains(&self.own.id);
            let instances = if is_elsewhere { SlotInstances::Elsewhere } else { SlotInstances::HereOrNowhere };
            let health =
                ServiceHealth { has_healthy_instance: true, slot: Some(instances), ..ServiceHealth::default() };
            checks.extend(names.get(&port).map(|name| (name.clone(), health.clone())));
            // Only the rules that the leader itself writes may do without the name of the slot's rules.
            checks.insert(format!("slots/{port}/alb"), health);
        }
        checks
    }

    /// `None` if there is no such service.
    pub fn health(&self, name: &str) -> Option<ServiceHealth> {
        if name.starts_with("slots/") {
            return self.slot_checks().remove(name);
        }
        let Some(service) = self.routing.services.get(name) else {
            // The service exists only in overrides, whose targets have no health checks.
            let has_healthy_instance = self.routes_of(name)?.tags.values().any(|targets| !targets.is_empty());
            return Some(ServiceHealth { has_healthy_instance, is_published: true, ..ServiceHealth::default() });
        };
        let healthy: Vec<&Instance> = service
            .instances
            .iter()
            .map(Arc::as_ref)
            .filter(|instance| instance.is_active() && instance.weight > 0)
            .filter(|instance| Failing::of(instance) != Some(Failing::Check))
            // Kernel ports do not lead through gateways.
            .filter(|instance| !is_remote_endpoint(instance) || !self.has_kernel_port(name, instance))
            .collect();
        // A load balancer must go on sending the requests that wake a service.
        let has_healthy_instance = !healthy.is_empty() || service.standby().is_some();
        let mut tags = service.instances.iter().flat_map(|instance| &instance.tags);
        let has_route = tags.any(|tag| route_tags::tag::Tag::parse(tag).is_some());
        let is_published = has_route && service.standby().is_none();
        let is_failing = healthy.iter().all(|instance| Failing::of(instance).is_some());
        let (probes, ports) = match self.broken_tunnels(name, &healthy) {
            Some(tunnels) => (tunnels, Vec::new()),
            None if is_published => (self.probes(&healthy), self.ports(&healthy)),
            None => (self.probes(&healthy), Vec::new()),
        };
        let bypasses_proxy = self.may_lack_keys() && healthy.iter().any(|one| self.has_kernel_port(name, one));
        let closed_port = self.closed_port(&healthy);
        let is_closed = self.has_only_closed_routes(&healthy);
        Some(ServiceHealth {
            has_healthy_instance,
            probes,
            ports,
            is_failing,
            is_published,
            bypasses_proxy,
            closed_port,
            is_closed,
            refused_family: self.refused_family(name, &healthy),
            slot: None,
        })
    }

    /// The ingress serves its routes in both families, whatever the instances listen on. Kernel ports do not.
    fn refused_family(&self, service: &str, healthy: &[&Instance]) -> Option<Family> {
        let mut tags = healthy.iter().flat_map(|instance| &instance.tags);
        let uses_ingress = tags.any(|tag| route_tags::tag::Tag::parse(tag).is_some_and(|tag| tag.is_for_ingress()));
        let with_ports = healthy.iter().filter(|instance| !uses_ingress && self.has_kernel_port(service, instance));
        match with_ports.map(|instance| instance.balancing.families).reduce(Families::merge)? {
            Families::Both => None,
            Families::Ipv4 => Some(Family::Ipv6),
            Families::Ipv6 => Some(Family::Ipv4),
        }
    }

    /// Closed ports at the far ends of the tunnels, if all instances are cut off. A kernel port needs the tunnel also for an
    /// instance in the host's network, which a probe of its own port would reach without.
    fn broken_tunnels(&self, service: &str, healthy: &[&Instance]) -> Option<Vec<SocketAddr>> {
        let mut ends = Vec::new();
        for instance in healthy {
            if Failing::of(instance) != Some(Failing::CutOff) || !self.has_kernel_port(service, instance) {
                return None;
            }
            let node = self.routing.nodes.get(instance.node_id)?;
            ends.push(SocketAddr::new(model::overlay_address(&node.blocks)?, TUNNEL_PORT));
        }
        ends.truncate(PROBES_MAX);
        Some(ends)
    }

    /// The ports of a few instances, this node's first. Empty if some instance may serve without accepting TCP from here.
    fn ports(&self, healthy: &[&Instance]) -> Vec<SocketAddr> {
        let takes_tcp = |instance: &&Instance| {
            instance.port != 0
                && instance.connect_port.is_none()
                && self.listener_of(instance).is_some()
                && !is_remote_endpoint(instance)
                && instance.tags.iter().any(|tag| self.can_probe(tag))
        };
        if !healthy.iter().all(takes_tcp) {
            return Vec::new();
        }
        let (own, others): (Vec<&Instance>, Vec<_>) = healthy.iter().partition(|one| one.node_id == self.own.id);
        own.into_iter().chain(others).take(PORTS_MAX).filter_map(|one| self.listener_of(one)).collect()
    }

    /// `None` if the instance listens only on an IPv6 address that the routing does not have.
    fn listener_of(&self, instance: &Instance) -> Option<SocketAddr> {
        let address = match instance.network {
            _ if instance.balancing.families.has_ipv4() || instance.address.is_ipv6() => instance.address,
            InstanceNetwork::Bridge => self.routing.ipv6_prefix?.map_ip(instance.address)?.into(),
            InstanceNetwork::Host | InstanceNetwork::External => return None,
        };
        Some(SocketAddr::new(address, instance.port))
    }

    /// Whether a TCP connection from the ingress tells if this tag's route works.
    fn can_probe(&self, tag: &str) -> bool {
        let Some(route) = route_tags::tag::Tag::parse(tag) else { return false };
        route.is_for_ingress() || !self.may_lack_keys() && !dataplane::tags::enables_udp(tag)
    }

    /// The mesh proxy may have no keys after a start without servers. Kernel ports do not need it.
    fn may_lack_keys(&self) -> bool {
        self.is_restored && self.routing.mesh.policy.is_active()
    }

    fn has_kernel_port(&self, service: &str, instance: &Instance) -> bool {
        instance
            .tags
            .iter()
            .any(|tag| matches!(route_tags::pools::routes(tag, service, &self.routing.addresses), Some(Ok(_))))
    }

    /// One address on each of a few nodes, this one first. Only the overlay is probed: outside it, firewalls commonly
    /// drop what is sent to closed ports.
    fn probes(&self, healthy: &[&Instance]) -> Vec<SocketAddr> {
        if healthy.iter().any(|instance| instance.network != InstanceNetwork::Bridge || is_remote_endpoint(instance)) {
            return Vec::new();
        }
        let by_node: BTreeMap<_, _> = healthy
            .iter()
            .map(|instance| ((instance.node_id != self.own.id, instance.node_id), instance.address))
            .collect_map();
        by_node.into_values().take(PROBES_MAX).map(|address| SocketAddr::new(address, TUNNEL_PORT)).collect()
    }

    /// The addresses of unreachable nodes, except those that other nodes have taken over.
    fn unreachable_ranges(&self) -> BTreeSet<IpNet> {
        let is_reachable = |node: &&Arc<RoutedNode>| node.status.is_reachable() || node.id == self.own.id;
        let mut lost: BTreeSet<IpNet> =
            self.routing.nodes.iter().filter(|node| !is_reachable(node)).flat_map(ranges).collect();
        if !lost.is_empty() {
            for range in self.routing.nodes.iter().filter(is_reachable).flat_map(ranges) {
                lost.remove(&range);
            }
        }
        lost
    }
}

fn ranges(node: &Arc<RoutedNode>) -> impl Iterator<Item = IpNet> {
    node.blocks.iter().copied().chain([IpNet::from(node.address)])
}
