//! Next hops towards other nodes and clients, and their MAC addresses.
//!
//! The eBPF programs send frames to MAC addresses from the kernel's neighbour table, but cannot resolve an
//! address themselves. So the kernel is made to keep every next hop resolved that they need.

use super::client_hops::ClientHops;
use imbl::OrdMap;
use netlink::{Mac, Neighbour, Network, NextHop, Uplink};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;
use tokio::time::Instant;
use usertext::one_line;

/// An arbitrary external address. Its next hop is the default router, behind which clients are.
pub const DEFAULT_ROUTE_PROBE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const DEFAULT_ROUTE_PROBE_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
/// Minimum time between two reads of the neighbour table. A single change is read at once; later ones
/// of a burst wait for the next tick.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Routes may change all the time. Following them takes at most one part in this many of the stack's time.
const ROUTE_CHECK_SHARE: u32 = 50;

#[derive(Debug)]
pub struct NextHops {
    /// Next hops towards other nodes and, for packets to the outside, the default router.
    by_destination: BTreeMap<IpAddr, NextHop>,
    /// The number of nodes at each address. A machine and its replacement may have the same one.
    nodes: HashMap<IpAddr, usize>,
    /// Next hops of clients that replies were dropped for.
    clients: ClientHops,
    neighbours: BTreeMap<NextHop, Neighbour>,
    /// Next hops that have failed and not answered since. The table does not list them while the kernel asks again.
    failed: BTreeSet<NextHop>,
    /// The MAC address of the next hop towards each node, as of the last read.
    macs: OrdMap<IpAddr, Mac>,
    read_at: Instant,
    /// The neighbour table, or a next hop, has changed since the table was last read.
    is_stale: bool,
    have_routes_changed: bool,
    next_route_check: Instant,
    /// The index of the uplink if that is a layer-3 device, whose next hops need no resolving.
    layer_3: Option<u32>,
}

impl Default for NextHops {
    fn default() -> Self {
        Self {
            by_destination: BTreeMap::new(),
            nodes: HashMap::new(),
            clients: ClientHops::default(),
            neighbours: BTreeMap::new(),
            failed: BTreeSet::new(),
            macs: OrdMap::new(),
            read_at: Instant::now(),
            is_stale: false,
            have_routes_changed: false,
            next_route_check: Instant::now(),
            layer_3: None,
        }
    }
}

impl NextHops {
    pub fn by_destination(&self) -> &BTreeMap<IpAddr, NextHop> {
        &self.by_destination
    }

    /// The MAC address of the next hop towards each node.
    pub fn macs(&self) -> &OrdMap<IpAddr, Mac> {
        &self.macs
    }

    /// The IPv4 routers on an interface that lead to other nodes or to the outside, with their MAC addresses.
    pub fn routers(&self, ifindex: u32) -> BTreeMap<Ipv4Addr, Mac> {
        let routers = self.by_destination.iter().filter(|(to, hop)| hop.ifindex == ifindex && hop.address != **to);
        let with_mac = |hop: &NextHop| match (hop.address, self.neighbours.get(hop)?) {
            (IpAddr::V4(address), Neighbour::Resolved(mac)) => Some((address, *mac)),
            _ => None,
        };
        routers.filter_map(|(_, hop)| with_mac(hop)).collect_map()
    }

    /// Whether the kernel has given up on the IPv4 default router.
    pub fn is_default_router_silent(&self) -> bool {
        let router = self.by_destination.get(&DEFAULT_ROUTE_PROBE).filter(|hop| hop.address != DEFAULT_ROUTE_PROBE);
        router.is_some_and(|hop| self.failed.contains(hop))
    }

    /// Resolves the neighbours again that have a router's former MAC address, such as its IPv6 addresses.
    pub async fn resolve_replaced(&mut self, network: &Network, former_macs: &[Mac]) {
        if former_macs.is_empty() {
            return;
        }
        tracing::info!("a router has another MAC address");
        // Not `read`, whose result says whether the maps have to change. The next tick does that.
        let neighbours = network.neighbours().await.unwrap_or_default();
        self.is_stale = true;
        let is_outdated =
            |neighbour: &Neighbour| matches!(neighbour, Neighbour::Resolved(mac) if former_macs.contains(mac));
        for (hop, _) in neighbours.iter().filter(|(_, neighbour)| is_outdated(neighbour)) {
            let mut outcome = network.release(*hop).await;
            if self.is_managed(hop) {
                outcome = outcome.and(network.resolve(*hop).await);
            }
            if let Err(error) = outcome {
                tracing::warn!(address = %hop.address, error = one_line(&error), "failed to resolve a router again");
            }
        }
    }

    /// Keeps the next hops towards these nodes resolved, and no longer those towards others. Returns whether a
    /// node's MAC address has changed.
    pub async fn set_nodes(&mut self, network: &Network, nodes: &[IpAddr]) -> bool {
        grow_neighbour_table(network, nodes.len());
        self.release_others(network, nodes).await;
        self.nodes.clear();
        for node in nodes {
            *self.nodes.entry(*node).or_default() += 1;
            if !self.by_destination.contains_key(node) {
                self.resolve(network, *node).await;
            }
        }
        self.read(network).await
    }

    /// Like [`Self::set_nodes`], for one more node.
    pub async fn add_node(&mut self, network: &Network, node: IpAddr) {
        *self.nodes.entry(node).or_default() += 1;
        if self.by_destination.contains_key(&node) {
            return;
        }
        grow_neighbour_table(network, self.nodes.len());

        // A router that is in use needs no resolving, and so no reading of the whole neighbour table.
        if let Ok(hop) = network.next_hop(node).await
            && let Some(mac) = self.neighbours.get(&hop).and_then(|neighbour| neighbour.mac())
            && self.is_managed(&hop)
        {
            self.by_destination.insert(node, hop);
            self.macs.insert(node, mac);
        } else {
            self.resolve(network, node).await;
        }
    }

    /// Like [`Self::set_nodes`], for one node less.
    pub async fn remove_node(&mut self, network: &Network, node: IpAddr) {
        if let Some(count @ 2..) = self.nodes.get_mut(&node) {
            *count -= 1;
            return;
        }
        self.nodes.remove(&node);
        if node == DEFAULT_ROUTE_PROBE {
            return;
        }
        self.macs.remove(&node);
        if let Some(hop) = self.by_destination.remove(&node)
            && !self.is_managed(&hop)
        {
            release(network, hop).await;
        }
    }

    /// Lets the kernel forget next hops that none of these nodes needs.
    async fn release_others(&mut self, network: &Network, nodes: &[IpAddr]) {
        let wanted: HashSet<&IpAddr> = nodes.iter().chain(&[DEFAULT_ROUTE_PROBE, DEFAULT_ROUTE_PROBE_IPV6]).collect();
        let mut unused: BTreeSet<NextHop> =
            self.by_destination.extract_if(.., |address, _| !wanted.contains(address)).map(|(_, hop)| hop).collect();
        // Other nodes may be behind the same router.
        for hop in self.by_destination.values() {
            unused.remove(hop);
        }
        for hop in unused.into_iter().filter(|hop| !self.is_permanent(hop)) {
            release(network, hop).await;
        }
    }

    /// Whether the kernel keeps the next hop without its being a client's.
    fn is_managed(&self, hop: &NextHop) -> bool {
        self.is_permanent(hop) || self.by_destination.values().any(|kept| kept == hop)
    }

    fn is_permanent(&self, hop: &NextHop) -> bool {
        self.layer_3 == Some(hop.ifindex) || matches!(self.neighbours.get(hop), Some(Neighbour::Permanent(_)))
    }

    /// Makes the kernel resolve the next hop towards an address and keep it resolved.
    async fn resolve(&mut self, network: &Network, address: IpAddr) {
        let outcome = match network.next_hop(address).await {
            Ok(hop) if self.is_permanent(&hop) => Ok(self.by_destination.insert(address, hop)),
            Ok(hop) => network.resolve(hop).await.map(|()| self.by_destination.insert(address, hop)),
            Err(error) => Err(error),
        };
        match outcome {
            Ok(before) => self.is_stale |= before.as_ref() != self.by_destination.get(&address),
            Err(error) => tracing::debug!(%address, error = one_line(&error), "failed to resolve the next hop"),
        }
    }

    /// Resolves next hops again: routes may have changed, and unreachable nodes may be up.
    pub async fn resolve_again(&mut self, network: &Network, nodes: &[IpAddr]) {
        for node in nodes {
            self.resolve(network, *node).await;
        }
    }

    pub fn on_routes_changed(&mut self) {
        self.have_routes_changed = true;
    }

    /// Resolves the next hops that a change of the routes has replaced, if that is due.
    pub async fn follow_routes(&mut self, network: &Network) {
        let began = Instant::now();
        if began < self.next_route_check || !std::mem::take(&mut self.have_routes_changed) {
            return;
        }
        let destinations: Vec<IpAddr> = self.nodes.keys().copied().chain([DEFAULT_ROUTE_PROBE]).collect();
        for address in destinations {
            if network.next_hop(address).await.is_ok_and(|hop| self.by_destination.get(&address) != Some(&hop)) {
                self.resolve(network, address).await;
            }
        }
        self.next_route_check = began + began.elapsed() * ROUTE_CHECK_SHARE;
    }

    /// Resolves the default routers.
    pub async fn resolve_default_routers(&mut self, network: &Network) {
        self.resolve_again(network, &[DEFAULT_ROUTE_PROBE, DEFAULT_ROUTE_PROBE_IPV6]).await;
    }

    /// Resolves a next hop that a packet was dropped for, and keeps it resolved from now on.
    pub async fn resolve_dropped(&mut self, network: &Network, address: IpAddr) {
        if self.by_destination.contains_key(&address) {
            return self.resolve(network, address).await;
        }
        let outcome = match network.next_hop(address).await {
            Ok(hop) if self.is_permanent(&hop) => Ok(()),
            // Its entry may have been flushed. Resolving it just once would clear its managed flag.
            Ok(hop) if self.is_managed(&hop) => network.resolve(hop).await,
            Ok(hop) if self.clients.insert(hop, Instant::now()) => network.resolve(hop).await,
            Ok(hop) => network.resolve_once(hop).await,
            Err(error) => Err(error),
        };
        if let Err(error) = outcome {
            tracing::debug!(%address, error = one_line(&error), "failed to resolve the next hop");
        }
    }

    /// Returns clients' next hops to the kernel's normal expiry once they have not been needed for long
    /// enough.
    pub async fn release_clients(&mut self, network: &Network) {
        for hop in self.clients.expired(Instant::now()) {
            if !self.is_managed(&hop)
                && let Err(error) = network.resolve_once(hop).await
            {
                tracing::debug!(error = one_line(&error), "failed to release a client's next hop");
            }
        }
    }

    /// Forgets the next hops towards nodes, which were those of another uplink.
    pub fn set_uplink(&mut self, uplink: Option<&Uplink>) {
        self.layer_3 = uplink.filter(|uplink| uplink.mac.is_none()).map(|uplink| uplink.ifindex);
        self.by_destination.clear();
        self.is_stale = true;
    }

    /// Notes that changes of the neighbour table may have been missed.
    pub fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// Reads the neighbour table after a change. Returns whether a node's MAC address has changed.
    pub async fn on_changed(&mut self, network: &Network) -> bool {
        self.is_stale = true;
        self.read_at.elapsed() >= READ_INTERVAL_MIN && self.read(network).await
    }

    /// Reads the neighbour table if that is due. Returns whether a node's MAC address has changed.
    pub async fn catch_up(&mut self, network: &Network) -> bool {
        self.is_stale && self.read(network).await
    }

    /// Reads the neighbour table. Returns whether a node's MAC address has changed.
    pub async fn read(&mut self, network: &Network) -> bool {
        (self.read_at, self.is_stale) = (Instant::now(), false);
        match network.neighbours().await {
            Ok(found) => self.on_read(found),
            Err(error) => {
                tracing::warn!(error = one_line(&error), "failed to read the neighbour table");
                false
            }
        }
    }

    fn on_read(&mut self, found: BTreeMap<NextHop, Neighbour>) -> bool {
        let has_failed =
            |hop: &&NextHop| found.get(hop).map_or(self.failed.contains(hop), |state| *state == Neighbour::Failed);
        self.failed = self.by_destination.values().filter(has_failed).copied().collect();
        self.neighbours = with_last_known(found, &self.neighbours, self.by_destination.values());
        // A VPN may add its route to a node only later, so every node counts as behind a layer-3 uplink.
        let mac = |hop| self.layer_3.map(|_| bpf_loader::LAYER_3_MAC).or_else(|| self.neighbours.get(hop)?.mac());
        let macs = self.by_destination.iter().filter_map(|(address, hop)| Some((*address, mac(hop)?)));
        // An unchanged map stays shared with the compiler's copy, so that the two need not be compared.
        let has_changed = macs.clone().ne(self.macs.iter().map(|(address, mac)| (*address, *mac)));
        if has_changed {
            self.macs = macs.collect();
        }
        has_changed
    }
}

fn grow_neighbour_table(network: &Network, next_hops: usize) {
    if let Err(error) = network.grow_neighbour_table(next_hops) {
        tracing::warn!(
            error = one_line(&error),
            "failed to enlarge the neighbour table; packets to other nodes may be dropped"
        );
    }
}

async fn release(network: &Network, hop: NextHop) {
    if let Err(error) = network.release(hop).await {
        tracing::debug!(error = one_line(&error), "failed to release an unused next hop");
    }
}

/// Adds needed neighbours that the kernel has just forgotten or is resolving again. They keep their
/// last address until the kernel knows that they do not answer.
fn with_last_known<'a>(
    mut found: BTreeMap<NextHop, Neighbour>,
    previous: &BTreeMap<NextHop, Neighbour>,
    needed: impl Iterator<Item = &'a NextHop>,
) -> BTreeMap<NextHop, Neighbour> {
    for hop in needed {
        if let Some(mac) = previous.get(hop).and_then(|neighbour| neighbour.mac()) {
            found.entry(*hop).or_insert(Neighbour::Resolved(mac));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_behind_a_new_router_has_another_mac_even_if_the_router_was_known() {
        let router = |last| NextHop { ifindex: 2, address: IpAddr::from([10, 0, 0, last]) };
        let routers = BTreeMap::from([1, 2].map(|last| (router(last), Neighbour::Resolved([last; 6]))));
        let mut hops = NextHops::default();
        let node = IpAddr::from([10, 9, 0, 1]);
        hops.by_destination.insert(node, router(1));
        assert!(hops.on_read(routers.clone()) && !hops.on_read(routers.clone()));
        hops.by_destination.insert(node, router(2));
        assert!(hops.on_read(routers));
        assert_eq!(hops.macs()[&node], [2; 6]);
    }

    #[test]
    fn a_next_hop_keeps_its_mac_until_resolution_fails() {
        let hop = |last| NextHop { ifindex: 2, address: IpAddr::from([10, 0, 0, last]) };
        let previous = BTreeMap::from([
            (hop(1), Neighbour::Resolved([1; 6])),
            (hop(2), Neighbour::Resolved([2; 6])),
            (hop(3), Neighbour::Permanent([3; 6])),
            (hop(4), Neighbour::Resolved([4; 6])),
        ]);
        let found = BTreeMap::from([(hop(1), Neighbour::Resolved([9; 6])), (hop(2), Neighbour::Failed)]);
        let now = with_last_known(found, &previous, [hop(1), hop(2), hop(3)].iter());
        let expected = [(1, Neighbour::Resolved([9; 6])), (2, Neighbour::Failed), (3, Neighbour::Resolved([3; 6]))];
        assert_eq!(now, expected.map(|(last, neighbour)| (hop(last), neighbour)).into());
    }
}
