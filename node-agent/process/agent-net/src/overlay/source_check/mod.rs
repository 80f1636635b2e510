//! Finds out whether the network carries packets with addresses that are not the node's own. Plain routes and direct
//! replies need that, and clouds drop such packets by default (EC2's source/destination check).
//!
//! ```text
//! probe:   ICMP echo from this node's overlay address, without a tunnel ──> the peer's kernel answers
//! control: tunnel probe from this node's own address ──────────────────> the peer's XDP program answers
//! ```
//!
//! A path is blocked if only its controls are answered. The tunnel is used until a probe has passed, so that nothing is
//! lost at the start. The peer's agent has no part in this, and may be stopped or of an older version.

mod prober;
mod sockets;

use crate::problem::Problem;
use model::{NodeId, RoutedNode, RoutedService, RoutingSnapshot, overlay_address};
use ordered::CollectMap;
use prober::{Path, ProbeVerdict, Prober};
pub use sockets::Origin;
use sockets::Sockets;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

/// How many peers are probed for direct replies. The check is at this node's own interface, so any peer will do that
/// answers pings.
const DIRECT_PEERS_MAX: usize = 3;
/// How many nodes a notice names.
const NAMES_MAX: usize = 5;
const REMEDY: &str = "turn off the network's source address check (on EC2: the source/destination check), and allow \
                      ICMP echo requests from the overlay's range to the nodes";

#[derive(Debug, Default)]
pub struct SourceCheck {
    /// Paths to the peers' overlay addresses, with the peers' names, by the peers' own addresses.
    plain: BTreeMap<IpAddr, (Path, String)>,
    /// Services with direct replies that have instances on this node.
    direct_services: BTreeSet<String>,
    /// Paths to a few peers; empty without such services.
    direct: Vec<Path>,
    prober: Prober,
    sockets: Option<Sockets>,
    failure: Problem,
    plain_notice: Option<String>,
    direct_notice: Option<String>,
}

impl SourceCheck {
    /// Notes which services send direct replies from `node`. `changed`: the only ones that may differ from the last
    /// call. Returns whether [`Self::update_nodes`] is due, because the first was added or the last removed.
    pub fn update_services(
        &mut self,
        node: NodeId,
        routing: &RoutingSnapshot,
        changed: Option<&BTreeSet<String>>,
    ) -> bool {
        let had_none = self.direct_services.is_empty();
        let is_direct = |service: &&Arc<RoutedService>| {
            let mut instances = service.instances.iter();
            instances.clone().any(|one| one.balancing.direct) && instances.any(|one| one.node_id == node)
        };
        let name = |service: &Arc<RoutedService>| service.name.clone();
        match changed {
            Some(changed) => {
                self.direct_services.retain(|name| !changed.contains(name));
                let services = changed.iter().filter_map(|name| routing.services.get(name));
                self.direct_services.extend(services.filter(is_direct).map(name));
            }
            None => self.direct_services = routing.services.values().filter(is_direct).map(name).collect(),
        }
        had_none != self.direct_services.is_empty()
    }

    /// Chooses the paths to probe. `peers`: the best for probing direct replies first. `neighbours`: those of them with
    /// plain routes.
    pub fn update_nodes(&mut self, peers: &[&RoutedNode], neighbours: &BTreeSet<IpAddr>) {
        let path = |node: &RoutedNode, to| Some(Path { node: ipv4(node.address)?, destination: ipv4(to)? });
        let to_overlay = |node: &RoutedNode| path(node, overlay_address(&node.blocks)?);
        let plain = peers.iter().filter(|node| neighbours.contains(&node.address));
        self.plain =
            plain.filter_map(|node| Some((node.address, (to_overlay(node)?, node.name.clone())))).collect_map();
        let peers_max = if self.direct_services.is_empty() { 0 } else { DIRECT_PEERS_MAX };
        // The path of a plain route has a foreign source, too. Other peers can be reached only at their own addresses.
        let direct_path =
            |node: &&RoutedNode| self.plain.get(&node.address).map(|(path, _)| *path).or(path(node, node.address));
        self.direct = peers.iter().filter_map(direct_path).take(peers_max).collect();
        self.prober.set_paths(self.paths().collect());
        self.update_notices();
    }

    /// Reads the answers and sends the probes that are due. Returns whether a verdict has changed.
    pub fn poll(&mut self, origin: Origin) -> bool {
        if self.is_idle() {
            return false;
        }
        if self.sockets.as_ref().is_none_or(|sockets| sockets.origin != origin) {
            let opened = self.open(origin);
            self.failure.record(
                opened,
                "failed to open the probe sockets, which need CAP_NET_RAW, so plain routes and direct replies use \
                 the tunnel",
            );
        }
        let (Some(sockets), now) = (&self.sockets, Instant::now()) else { return false };
        sockets.control_answers().for_each(|nonce| self.prober.on_control(nonce));
        let opened = sockets.answers().filter(|nonce| self.prober.on_answer(*nonce)).count();
        let has_changed = self.prober.expire(now) || opened > 0;
        self.prober.take_due(now).into_iter().for_each(|(path, nonce)| sockets.send(path, nonce));
        if has_changed {
            self.update_notices();
        }
        has_changed
    }

    pub fn has_direct_services(&self) -> bool {
        !self.direct_services.is_empty()
    }

    pub fn allows_plain_route(&self, node: IpAddr) -> bool {
        self.plain.get(&node).is_some_and(|(path, _)| self.prober.verdict(path) == ProbeVerdict::Open)
    }

    pub fn allows_direct_replies(&self) -> bool {
        self.direct.is_empty() || self.has_direct(ProbeVerdict::Open)
    }

    /// Messages for the operator.
    pub fn notices(&self) -> impl Iterator<Item = String> {
        let failure = self.failure.notice().filter(|_| !self.is_idle());
        [failure, self.plain_notice.clone(), self.direct_notice.clone()].into_iter().flatten()
    }

    fn is_idle(&self) -> bool {
        self.paths().next().is_none()
    }

    fn paths(&self) -> impl Iterator<Item = Path> {
        self.plain.values().map(|(path, _)| *path).chain(self.direct.iter().copied())
    }

    fn has_direct(&self, verdict: ProbeVerdict) -> bool {
        self.direct.iter().any(|path| self.prober.verdict(path) == verdict)
    }

    fn open(&mut self, origin: Origin) -> io::Result<()> {
        let sockets = Sockets::open(origin)?;
        let seed = agent_core::util::random::random_bits()? as u64;
        self.prober.reseed(seed);
        self.sockets = Some(sockets);
        Ok(())
    }

    fn update_notices(&mut self) {
        let blocked = self.plain.values().filter(|(path, _)| self.prober.verdict(path) == ProbeVerdict::Blocked);
        let blocked: Vec<&str> = blocked.map(|(_, name)| name.as_str()).collect();
        let plain = (!blocked.is_empty()).then(|| {
            let nodes = abbreviate(&blocked);
            format!(
                "plain_routes: packets with overlay addresses do not reach {nodes}, so the tunnel is used; {REMEDY}"
            )
        });
        let direct = (self.has_direct(ProbeVerdict::Blocked) && !self.allows_direct_replies()).then(|| {
            format!(
                "mesh.mode = direct: the network drops this node's packets with other source addresses, so replies go \
                 through the entry node; {REMEDY}"
            )
        });
        log_change("plain routes", &mut self.plain_notice, plain);
        log_change("direct replies", &mut self.direct_notice, direct);
    }
}

pub fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

fn abbreviate(names: &[&str]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

fn log_change(feature: &str, notice: &mut Option<String>, new: Option<String>) {
    match &new {
        _ if new == *notice => {}
        Some(text) => tracing::warn!("{text}"),
        None => tracing::info!("the network's source address check no longer blocks {feature}"),
    }
    *notice = new;
}
