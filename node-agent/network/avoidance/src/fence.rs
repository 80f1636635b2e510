//! Keeps nodes with outdated routes away from this node's addresses that their services have left.
//!
//! Each such address is *retired* at a generation of the routing. A node that has lost its session is fenced from what was
//! retired after the generation that it is known to have. An address is forgotten once every node has a later one.
//!
//! The servers take seconds to notice a lost session. Where an address may be reused sooner, all nodes are asked at once, and
//! those that do not answer are fenced for that time. An allocation starts only when that is done for its host ports.

use crate::removed::RemovedNodes;
use crate::{Action, Body};
use dataplane::Fences;
use ipnet::IpNet;
use model::{EVERY_PORT, Instance, NodeChange, NodeId, NodeStatus, RoutedNodes, RoutingSnapshot};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

/// Ticks after which every node that is still ready has a generation. A new leader waits up to a minute for sessions.
const SETTLE_TICKS: u32 = 900;
/// Ticks after which a node that has returned has the routing, even if it is of a release that does not say so.
const RETURN_TICKS: u32 = 100;
const QUERY_INTERVAL: u32 = 5;
/// The ticks of a roll call in which a node that has not answered is fenced.
const OVERDUE: std::ops::Range<u32> = 3..120;
/// A port of this range is chosen at random, so another service hardly gets it at once.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 20_000..=32_000;
/// The services that are remembered for one address. The newest decide.
const SERVICES_PER_ADDRESS_MAX: usize = 8;

/// What has to outlive the agent. Ids are texts, because they are keys in JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    listed: BTreeMap<SocketAddrV4, BTreeSet<Owner>>,
    /// Oldest first.
    retired: BTreeMap<SocketAddrV4, Vec<(Owner, u64)>>,
    /// The generation that all nodes have, except those that are away.
    settled: u64,
    /// The generation that each node without a session has at least.
    away: BTreeMap<String, u64>,
    /// What nodes have said of themselves, while that is later than `settled`.
    confirmed: BTreeMap<String, u64>,
    /// The node's first generation, while a node that is away may know an earlier machine at its address.
    joined: Option<u64>,
    /// See [`Body::Sources`].
    sources: BTreeMap<String, Vec<Ipv4Addr>>,
    /// The [`Fences::sources_of`] the nodes that are away, which the servers may remove while this agent is down.
    away_sources: BTreeMap<String, Vec<Ipv4Addr>>,
    removed: RemovedNodes,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Owner {
    service: String,
    alloc: String,
    is_registered: bool,
}

pub struct Fencer {
    own: NodeId,
    history: History,
    /// The node has never run anything, but may have the addresses of one that has.
    is_new: bool,
    has_routing: bool,
    nodes: RoutedNodes,
    generation: u64,
    ticks: u32,
    /// A generation, and for how many ticks of a session it has been known.
    settling: (u64, u32),
    /// The generation at which each node that was away became ready, and the ticks since then.
    returning: BTreeMap<NodeId, (u64, u32)>,
    has_changed: bool,
    /// The generations that all nodes are being asked for, each with its age in ticks.
    roll_calls: BTreeMap<u64, u32>,
    /// The generation of the last roll call that has ended.
    called: u64,
}

impl Fencer {
    /// `history` is `None` for a node that has never run anything.
    pub fn new(own: NodeId, history: Option<History>) -> Self {
        Self {
            own,
            is_new: history.is_none(),
            has_routing: false,
            history: history.unwrap_or_default(),
            nodes: RoutedNodes::default(),
            generation: 0,
            ticks: 0,
            settling: (0, 0),
            returning: BTreeMap::new(),
            has_changed: false,
            roll_calls: BTreeMap::new(),
            called: 0,
        }
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    /// Whether an answer or a tick may have changed the history since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub fn on_routing<'a>(&mut self, routing: &RoutingSnapshot, listed: impl Iterator<Item = &'a Arc<Instance>>) {
        self.has_routing = true;
        let Some(own) = routing.nodes.get(self.own).filter(|own| own.has_data_path()) else { return };
        if self.generation == 0 || routing.generation.0 < self.generation {
            self.history.limit_to(routing.generation.0);
            let is_gone = |id: &&String| !id.parse().is_ok_and(|id| routing.nodes.get(id).is_some());
            for id in self.history.away.keys().filter(is_gone).cloned().collect::<Vec<_>>() {
                self.history.on_node_removed(&id);
            }
        }
        self.generation = routing.generation.0;
        self.follow_nodes(&routing.nodes);
        if std::mem::take(&mut self.is_new) {
            self.history.settled = self.generation;
            self.history.joined = Some(self.generation);
            for address in own.blocks.iter().flat_map(IpNet::hosts).skip(1) {
                if let IpAddr::V4(address) = address {
                    self.history.retire(SocketAddrV4::new(address, EVERY_PORT), Owner::default(), self.generation);
                }
            }
            self.history.forget_known();
        }

        let mut owners = BTreeMap::<SocketAddrV4, BTreeSet<Owner>>::new();
        for instance in listed {
            for address in addresses_of(instance) {
                if own.address == *address.ip() && !instance.is_registered() {
                    self.history.retire_inherited(address);
                }
                owners.entry(address).or_default().insert(Owner::of(instance));
            }
        }
        self.history.replace_listed(owners, self.generation);

        self.call_roll(own.address);
    }

    /// Prepares for an allocation with these services to listen at a host port. Returns whether [`Self::fences`] keeps away
    /// every node that may still route another service there. If not, ask again after a tick.
    pub fn claim(&mut self, address: SocketAddrV4, services: &BTreeSet<String>) -> bool {
        let is_other = |owner: &Owner| !services.contains(&owner.service);
        // A registered service that is still listed may stand for this very allocation.
        if self.history.listed.get(&address).into_iter().flatten().any(|one| is_other(one) && !one.is_registered) {
            return false;
        }
        self.has_changed |= self.history.retire_inherited(address);
        let mut newest = 0;
        for (owner, generation) in self.history.retired.get_mut(&address).into_iter().flatten() {
            if is_other(owner) {
                // Its program has given up the port after all.
                self.has_changed |= std::mem::take(&mut owner.is_registered);
                newest = newest.max(*generation);
            }
        }
        if newest == 0 || self.generation == 0 {
            return newest == 0;
        }
        if newest <= self.called.max(self.history.settled) {
            return true;
        }
        let ticks = *self.roll_calls.entry(newest).or_default();
        ticks >= OVERDUE.start || self.behind(Some(newest)) == self.behind(None)
    }

    /// Whether a claim has to wait for a server, however long that takes. A reboot removes the fences, and they cannot be set
    /// without a routing.
    pub fn needs_server(&self, address: SocketAddrV4, services: &BTreeSet<String>) -> bool {
        let mut former = self.history.retired.get(&address).into_iter().flatten();
        !self.has_routing && former.any(|(owner, _)| !services.contains(&owner.service))
    }

    fn call_roll(&mut self, own_address: IpAddr) {
        // The roll call also serves a node that knew the new instance: it is not fenced when it loses its session.
        let contested = self.history.fenced_ports().filter(|(address, _)| {
            let is_static = own_address == *address.ip() && !DYNAMIC_PORTS.contains(&address.port());
            is_static || self.history.is_in_use(*address)
        });
        let newest = contested.map(|(_, generation)| generation).max().unwrap_or(0);
        if newest > self.called.max(self.history.settled) {
            self.roll_calls.entry(newest).or_default();
        }
    }

    fn follow_nodes(&mut self, nodes: &RoutedNodes) {
        let before = std::mem::replace(&mut self.nodes, nodes.clone());
        for change in NodeChange::between(&before, nodes).into_iter().filter(|change| change.id != self.own) {
            let id = change.id.to_string();
            self.returning.remove(&change.id);
            if let Some(node) = change.new.filter(|node| node.status == NodeStatus::Ready) {
                self.history.removed.on_address_taken(node.address);
            }
            if let Some(node) =
                change.new.or(change.old).filter(|_| change.new.is_none_or(|new| new.status != NodeStatus::Ready))
            {
                self.history.away_sources.insert(id.clone(), Fences::sources_of(node).collect());
            } else {
                self.history.away_sources.remove(&id);
            }
            match change.new.map(|node| node.status) {
                None => self.history.on_node_removed(&id),
                Some(NodeStatus::Ready) if self.history.away.contains_key(&id) => {
                    _ = self.returning.insert(change.id, (self.generation, 0))
                }
                Some(NodeStatus::Ready | NodeStatus::Initializing) => {}
                Some(NodeStatus::Suspect | NodeStatus::Disconnected | NodeStatus::Down) => {
                    let known = self.history.known_to(&id);
                    self.history.away.insert(id, known);
                }
            }
        }
    }

    pub fn on_generation(&mut self, node: NodeId, generation: u64) {
        let id = node.to_string();
        let known = self.history.known_to(&id).max(generation.min(self.generation));
        self.has_changed |= known > self.history.known_to(&id);
        match self.history.away.get_mut(&id) {
            Some(away) => *away = known,
            None => _ = self.history.confirmed.insert(id, known),
        }
    }

    pub fn on_sources(&mut self, node: NodeId, sources: Vec<Ipv4Addr>) {
        let id = node.to_string();
        self.has_changed |= self.history.sources.remove(&id).unwrap_or_default() != sources;
        if !sources.is_empty() {
            self.history.sources.insert(id, sources);
        }
    }

    /// Without a session, this node would not hear that another has lost its own.
    pub fn on_tick(&mut self, has_session: bool) -> Vec<Action> {
        self.ticks = self.ticks.wrapping_add(1);
        if has_session && self.generation != 0 {
            self.settle();
        } else {
            self.settling = (self.generation, 0);
        }

        for ticks in self.roll_calls.values_mut() {
            *ticks += 1;
            self.has_changed |= [OVERDUE.start, OVERDUE.end].contains(ticks);
        }
        for (generation, _) in self.roll_calls.extract_if(.., |_, ticks| *ticks >= OVERDUE.end) {
            self.called = self.called.max(generation);
        }
        let is_urgent = self.roll_calls.values().any(|ticks| *ticks <= OVERDUE.start);
        let mut actions =
            if is_urgent || self.ticks.is_multiple_of(QUERY_INTERVAL) { self.queries() } else { Vec::new() };

        self.has_changed |= self.history.removed.on_tick();
        actions.extend(self.history.removed.probe(self.ticks, || self.history.newest_retirement()));
        actions
    }

    pub fn on_probe_answer(&mut self, from: IpAddr) {
        self.has_changed |= self.history.removed.on_probe_answer(from);
    }

    fn settle(&mut self) {
        for (_, ticks) in self.returning.values_mut() {
            *ticks += 1;
        }
        for (id, (at_return, _)) in self.returning.extract_if(.., |_, (_, ticks)| *ticks >= RETURN_TICKS) {
            // It may have been cut off again since its return, unnoticed so far.
            let reported = self.history.away.remove(&id.to_string()).unwrap_or(0);
            self.history.confirmed.insert(id.to_string(), at_return.max(reported));
            self.has_changed = true;
        }

        self.settling.1 += 1;
        if self.settling.1 >= SETTLE_TICKS {
            self.history.settled = self.history.settled.max(self.settling.0);
            self.settling = (self.generation, 0);
            self.history.forget_known();
            self.has_changed = true;
        }
    }

    fn queries(&self) -> Vec<Action> {
        let behind = self.behind(self.roll_calls.keys().next_back().copied());
        let reachable =
            behind.into_keys().filter(|id| self.nodes.get(*id).is_some_and(|node| node.status.is_reachable()));
        reachable.map(|id| Action::Send(id, Body::GenerationQuery)).collect()
    }

    /// The nodes that have missed a retirement while away, or have not answered this roll call, and what each knows.
    fn behind(&self, roll_call: Option<u64>) -> BTreeMap<NodeId, u64> {
        let mut behind = BTreeMap::new();
        if let Some((called, own)) = roll_call.zip(self.nodes.get(self.own)) {
            for peer in self.nodes.iter().filter(|node| crate::is_peer(own, node)) {
                let known = self.history.known_to(&peer.id.to_string());
                if known < called {
                    behind.insert(peer.id, known.max(self.called));
                }
            }
        }
        let newest = self.history.newest_retirement();
        for (id, known) in self.history.away.iter().filter(|(_, known)| **known < newest) {
            behind.extend(id.parse().ok().map(|id: NodeId| (id, *known)));
        }
        behind
    }

    /// `None` before the first routing, while the kernel keeps what an earlier agent has written.
    pub fn fences(&self) -> Option<Fences> {
        if self.generation == 0 {
            return None;
        }
        let overdue = self.roll_calls.iter().rfind(|(_, ticks)| OVERDUE.contains(ticks));
        let behind = self.behind(overdue.map(|(generation, _)| *generation));
        let mut stale = BTreeMap::new();
        let newest = self.history.newest_retirement();
        for node in self.history.removed.fenced().filter(|node| node.known < newest) {
            stale.extend(node.sources.iter().map(|source| (*source, node.known)));
        }
        if !behind.is_empty() || !stale.is_empty() {
            // Another machine may have taken over the address of a dead one, or a floating address of a stale one. So
            // the living come last, and among them those that are up to date.
            let mut nodes = Vec::from_iter(self.nodes.iter());
            nodes.sort_by_key(|node| (node.status.is_reachable(), !behind.contains_key(&node.id)));
            for node in nodes {
                let other = self.history.sources.get(&node.id.to_string()).into_iter().flatten().copied();
                for source in Fences::sources_of(node).chain(other) {
                    match behind.get(&node.id) {
                        Some(known) => stale.insert(source, *known),
                        None => stale.remove(&source),
                    };
                }
            }
        }
        Some(Fences { retired: self.history.fenced_ports().collect(), stale })
    }
}

impl History {
    fn known_to(&self, node: &str) -> u64 {
        match self.away.get(node) {
            Some(known) => *known,
            None => self.confirmed.get(node).map_or(self.settled, |confirmed| self.settled.max(*confirmed)),
        }
    }

    fn on_node_removed(&mut self, id: &str) {
        let known = self.known_to(id);
        let further = self.sources.remove(id).unwrap_or_default();
        self.away.remove(id);
        if let Some(sources) = self.away_sources.remove(id) {
            self.removed.add([sources, further].concat(), known);
        }
    }

    fn newest_retirement(&self) -> u64 {
        self.fenced_ports().map(|(_, generation)| generation).max().unwrap_or(0)
    }

    fn is_in_use(&self, address: SocketAddrV4) -> bool {
        let last_port = if address.port() == EVERY_PORT { u16::MAX } else { address.port() };
        self.listed.range(address..=SocketAddrV4::new(*address.ip(), last_port)).next().is_some()
    }

    /// Generations may begin again in a cluster that replaces a lost one.
    fn limit_to(&mut self, current: u64) {
        let mut retired = self.retired.values().flatten().map(|(_, generation)| generation);
        if self.settled <= current && retired.all(|generation| *generation <= current) {
            return;
        }
        self.settled = 0;
        self.joined = None;
        self.confirmed.clear();
        self.away.clear();
        self.removed = RemovedNodes::default();
        for (_, generation) in self.retired.values_mut().flatten() {
            *generation = current;
        }
    }

    fn replace_listed(&mut self, listed: BTreeMap<SocketAddrV4, BTreeSet<Owner>>, generation: u64) {
        for (address, before) in std::mem::replace(&mut self.listed, listed) {
            // The same program still listens there, under whatever name.
            let mut owners = self.listed.get(&address).into_iter().flatten();
            if !owners.any(|owner| before.iter().any(|old| old.alloc == owner.alloc)) {
                for owner in before {
                    self.retire(address, owner, generation);
                }
            }
        }
    }

    fn retire(&mut self, address: SocketAddrV4, owner: Owner, generation: u64) {
        let former = self.retired.entry(address).or_default();
        former.retain(|(other, _)| other.service != owner.service);
        former.push((owner, generation));
        if former.len() > SERVICES_PER_ADDRESS_MAX {
            former.remove(0);
        }
    }

    /// An earlier machine may have had any service at a static host port. Returns whether this changes anything.
    fn retire_inherited(&mut self, address: SocketAddrV4) -> bool {
        let is_unknown = !DYNAMIC_PORTS.contains(&address.port()) && !self.retired.contains_key(&address);
        let Some(joined) = self.joined.filter(|_| is_unknown) else { return false };
        self.retire(address, Owner::default(), joined);
        true
    }

    fn forget_known(&mut self) {
        let known_to_all =
            self.away.values().copied().chain(self.removed.oldest_generation()).fold(self.settled, u64::min);
        self.joined.take_if(|joined| *joined <= known_to_all);
        for former in self.retired.values_mut() {
            former.retain(|(_, generation)| *generation > known_to_all);
        }
        self.retired.retain(|_, former| !former.is_empty());
        self.confirmed.retain(|_, generation| *generation > self.settled);
    }

    /// The retired addresses, except those that the same service has again.
    fn fenced_ports(&self) -> impl Iterator<Item = (SocketAddrV4, u64)> {
        self.retired.iter().filter_map(|(address, former)| {
            let (_, generation) = former.iter().rfind(|(old, _)| match self.listed.get(address) {
                Some(owners) => owners.iter().all(|owner| owner.service != old.service),
                // A program that has only deregistered keeps its port, which may even be a server's.
                None => !old.is_registered,
            })?;
            Some((*address, *generation))
        })
    }
}

impl Owner {
    fn of(instance: &Instance) -> Self {
        let alloc = instance.alloc_id.to_string();
        Self { service: instance.service.clone(), alloc, is_registered: instance.is_registered() }
    }
}

/// Where other nodes send the instance's traffic, and where their DNS sends clients.
fn addresses_of(instance: &Instance) -> impl Iterator<Item = SocketAddrV4> {
    let has_every_port = instance.vip_port == Some(EVERY_PORT) && instance.network == model::InstanceNetwork::Bridge;
    let single = [SocketAddr::new(instance.address, instance.port), instance.advertised_addr()];
    let all = has_every_port.then_some(SocketAddr::new(instance.address, EVERY_PORT));
    single.into_iter().filter(|address| address.port() != 0).chain(all).filter_map(|address| match address {
        SocketAddr::V4(address) if !address.ip().is_unspecified() && !address.ip().is_loopback() => Some(address),
        _ => None,
    })
}
