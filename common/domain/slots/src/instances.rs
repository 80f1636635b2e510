//! Whether a service's instances can take their requests straight from a load balancer, which knows only nodes.

use crate::table::check_plain;
use crate::{ProxyReason, RouteTable};
use model::{Instance, InstanceNetwork, NodeId, Slots};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// No instance may get more than this many halves of its fair share.
const SHARE_HALVES_MAX: usize = 3;

/// The slots' ports that a node with this meta listens on.
pub fn announced_ports(meta: &BTreeMap<String, String>) -> impl Iterator<Item = u16> {
    meta.get(Slots::PORTS_META_KEY).into_iter().flat_map(|ports| ports.split(',')).filter_map(|port| port.parse().ok())
}

/// For how long the balancer in front of a node with this meta keeps an idle connection. `None` if it has no slots.
pub fn announced_idle_timeout(meta: &BTreeMap<String, String>) -> Option<Duration> {
    meta.get(Slots::IDLE_TIMEOUT_META_KEY)?.parse().ok().map(Duration::from_secs)
}

impl RouteTable {
    /// The instances that serve, if the balancer would give each about the share that the ingress does.
    fn balanced_instances(&self, service: &str) -> Result<Vec<&Instance>, ProxyReason> {
        let routed = self.routing().services.get(service).ok_or(ProxyReason::NoInstance)?;
        if routed.scales_to_zero() {
            return Err(ProxyReason::ScalesToZero);
        }
        let instances = routed.instances.iter().map(AsRef::as_ref);
        let active: Vec<&Instance> = instances.filter(|one| one.is_active() && one.weight > 0).collect();
        let first = active.first().ok_or(ProxyReason::NoInstance)?;
        if active.iter().any(|one| one.balancing.is_canary) {
            return Err(ProxyReason::Canary);
        }
        if !active.iter().all(|one| self.is_reachable(one)) {
            return Err(ProxyReason::UnreachableInstance);
        }

        // A connection may carry the requests of any route, so each route must lead to all instances alike.
        let addresses: BTreeSet<SocketAddr> = active.iter().map(|one| (one.address, one.port).into()).collect();
        let mut plain = self.routes_of(service).filter(|route| check_plain(service, route).is_ok());
        let have_same_routes = plain.all(|route| {
            let serving = route.targets.iter().filter(|target| target.share > 0.0);
            serving.map(|target| target.address).collect::<BTreeSet<_>>() == addresses
        });
        if !have_same_routes || active.iter().any(|one| one.weight != first.weight) {
            return Err(ProxyReason::UnequalInstances);
        }

        // The instances of the node with the fewest get the most.
        let mut by_node: BTreeMap<NodeId, usize> = BTreeMap::new();
        for instance in &active {
            *by_node.entry(instance.node_id).or_default() += 1;
        }
        let fewest = by_node.values().copied().min().unwrap_or_default();
        if 2 * active.len() > SHARE_HALVES_MAX * by_node.len() * fewest {
            return Err(ProxyReason::UnevenSpread);
        }
        Ok(active)
    }

    /// The instances that serve, if the shortcut can be open on all of their nodes.
    pub(crate) fn check_instances(&self, service: &str) -> Result<Vec<&Instance>, ProxyReason> {
        let instances = self.balanced_instances(service)?;
        // A balancer answers 502 if it sends a request while the instance closes the connection.
        let are_probed = instances.iter().all(|one| one.balancing.keeps_idle_connections);
        if are_probed { Ok(instances) } else { Err(ProxyReason::KeepAlive) }
    }

    fn is_reachable(&self, instance: &Instance) -> bool {
        let node = self.routing().nodes.get(instance.node_id);
        let slot = self.routing().slots.of_service(&instance.service);
        let is_its_port = |port: u16| slot.is_none_or(|slot| slot.port == port);
        node.is_some_and(|node| node.has_data_path() && announced_ports(&node.meta).any(is_its_port))
            && is_forwardable(instance)
    }
}

/// Whether the kernel can hand an IPv4 connection to the instance.
pub(crate) fn is_forwardable(instance: &Instance) -> bool {
    instance.network != InstanceNetwork::External
        && instance.connect_port.is_none()
        && instance.address.is_ipv4()
        && instance.balancing.families.has_ipv4()
}
