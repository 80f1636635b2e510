//! The inputs of the ingress as a value, and the message that takes the ingress from one such value to the next.

use crate::lookup::Entries;
use crate::net::TUNNEL_PORT;
use ingress::{Offer, Overrides};
use ipnet::IpNet;
use model::{Instance, InstanceNetwork, NodeId, RoutedNode, RoutingSnapshot};
use proxy::{Change, NodeState, ServiceHealth};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// The number of nodes that `/health/SERVICE` tries to reach.
const PROBES_MAX: usize = 3;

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
pub struct Known {
    pub own: OwnNode,
    pub routing: RoutingSnapshot,
    pub overrides: Arc<RouteOverrides>,
    pub is_drained: bool,
    /// Some of this was saved by an earlier run of the agent.
    pub is_restored: bool,
    pub lacks_kernel_routes: bool,
}

impl RouteOverrides {
    pub fn parse(entries: Entries) -> Self {
        let texts: Vec<_> = entries.iter().map(|(key, text)| (key, String::from_utf8_lossy(text))).collect();
        let parsed = Overrides::parse(texts.iter().map(|(key, text)| (key.as_str(), &**text)));
        Self { entries, parsed }
    }
}

impl Known {
    /// The HTTP routes of all services that have any.
    pub fn offers(&self) -> Vec<Offer> {
        self.names().into_iter().filter_map(|name| self.offer(name)).collect()
    }

    /// The message that replaces whatever the ingress has.
    pub fn whole(&self) -> Change {
        let health = self.names().into_iter().map(|name| (name.to_owned(), self.health(name))).collect();
        Change { is_whole: true, offers: self.offers(), health, ..self.empty_change() }
    }

    /// The message for an ingress that has `older`; `None` if nothing has changed for it.
    pub fn change_from(&self, older: &Known) -> Option<Change> {
        if older.overrides != self.overrides {
            return Some(self.whole());
        }
        let mut change = self.empty_change();
        for (old, new) in older.routing.services_changed(&self.routing) {
            let Some(name) = new.or(old).map(|service| service.name.as_str()) else { continue };
            match (older.offer(name), self.offer(name)) {
                (old, Some(new)) if old.as_ref() != Some(&new) => change.offers.push(new),
                (Some(_), None) => change.gone.push(name.to_owned()),
                _ => {}
            }
            let health = self.health(name);
            if health != older.health(name) {
                change.health.insert(name.to_owned(), health);
            }
        }
        let has_same_services = change.offers.is_empty() && change.gone.is_empty() && change.health.is_empty();
        let has_same_node = older.is_drained == self.is_drained && older.node_state() == change.node;
        (!has_same_services || !has_same_node).then_some(change)
    }

    fn empty_change(&self) -> Change {
        let (generation, is_drained) = (self.routing.generation.0, self.is_drained);
        Change { generation, is_drained, node: self.node_state(), ..Change::default() }
    }

    fn node_state(&self) -> NodeState {
        NodeState { lost: self.lost(), is_restored: self.is_restored, lacks_kernel_routes: self.lacks_kernel_routes }
    }

    fn names(&self) -> BTreeSet<&str> {
        self.routing.services.keys().map(String::as_str).chain(self.overrides.parsed.services()).collect()
    }

    fn offer(&self, name: &str) -> Option<Offer> {
        let service = self.routing.services.get(name).map(|service| &**service);
        Offer::of(name, service, &self.overrides.parsed, self.own.is_loopback_only.then_some(self.own.id))
    }

    /// `None` if there is no such service.
    fn health(&self, name: &str) -> Option<ServiceHealth> {
        let Some(service) = self.routing.services.get(name) else {
            // Only overrides lead there, and nobody checks their targets.
            let has_healthy_instance = self.offer(name)?.tags.values().any(|targets| !targets.is_empty());
            return Some(ServiceHealth { has_healthy_instance, probes: Vec::new() });
        };
        let healthy: Vec<&Instance> =
            service.instances.iter().map(Arc::as_ref).filter(|one| one.is_active() && one.weight > 0).collect();
        Some(ServiceHealth { has_healthy_instance: !healthy.is_empty(), probes: self.probes(&healthy) })
    }

    /// One address on each of a few nodes, this one first. Only the overlay is probed: outside it, firewalls commonly
    /// drop what is sent to closed ports.
    fn probes(&self, healthy: &[&Instance]) -> Vec<SocketAddr> {
        if healthy.iter().any(|one| one.network != InstanceNetwork::Bridge) {
            return Vec::new();
        }
        let by_node: BTreeMap<_, _> =
            healthy.iter().map(|one| ((one.node_id != self.own.id, one.node_id), one.address)).collect();
        by_node.into_values().take(PROBES_MAX).map(|address| SocketAddr::new(address, TUNNEL_PORT)).collect()
    }

    /// The addresses of unreachable nodes, except those that other nodes have taken over.
    fn lost(&self) -> BTreeSet<IpNet> {
        let is_there = |node: &&Arc<RoutedNode>| node.status.is_reachable() || node.id == self.own.id;
        let mut lost: BTreeSet<IpNet> =
            self.routing.nodes.iter().filter(|node| !is_there(node)).flat_map(ranges).collect();
        if !lost.is_empty() {
            for range in self.routing.nodes.iter().filter(is_there).flat_map(ranges) {
                lost.remove(&range);
            }
        }
        lost
    }
}

fn ranges(node: &Arc<RoutedNode>) -> impl Iterator<Item = IpNet> {
    node.blocks.iter().copied().chain([IpNet::from(node.address)])
}
