//! Which allocations may connect to the ports that intentions and namespaces protect.
//!
//! Addresses map to [identities], and each [protected port](ports) has [entries] for them. This module follows the routing,
//! and says which addresses a change affects.

mod entries;
mod identities;
mod listeners;
mod ports;

pub(crate) use entries::verdict;

use crate::compile::be32;
use crate::snapshot::Snapshot;
use crate::tags::Proto;
use abi::{Be32, IntentionKey};
use identities::{Caller, Identities, Novelty};
use imbl::OrdSet;
use imbl::ordmap::DiffItem;
use ipnet::IpNet;
use listeners::Listeners;
use model::mesh::identity::NETWORK_PREFIX;
use model::{
    AllocId, ConnectRules, EVERY_PORT, NodeChange, RoutedAlloc, RoutedAllocs, RoutedMesh, RoutedNodes, RoutedServices,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

/// Entries of the map `workloads`: identities by address and prefix length.
pub type Workloads = BTreeMap<(Be32, u8), u32>;
/// Entries of the map `intentions`: whether an attempt succeeds, by its key and prefix length.
pub type Verdicts = BTreeMap<(IntentionKey, u8), Verdict>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Deny,
    Allow,
    /// The entries for all ports decide about the other protocol.
    AllowOnly(Proto),
}

impl Verdict {
    /// Its value in the map.
    pub fn word(self) -> u32 {
        match self {
            Self::Deny => IntentionKey::DENIED,
            Self::Allow => IntentionKey::ALLOWED,
            Self::AllowOnly(proto) => proto.number().into(),
        }
    }

    pub fn of_word(word: u32) -> Self {
        match word {
            IntentionKey::DENIED => Self::Deny,
            IntentionKey::ALLOWED => Self::Allow,
            number => Self::AllowOnly(Proto::of(number as u8)),
        }
    }
}

/// Prefix length of a single address.
const HOST_LEN: u8 = 32;

/// The entries of both maps.
#[derive(Clone, Debug)]
pub struct EnforcedIntentions {
    pub(crate) workloads: Workloads,
    pub(crate) verdicts: Verdicts,
}

impl EnforcedIntentions {
    /// Whether the programs would refuse a new TCP connection.
    pub fn denies(&self, client: Ipv4Addr, to: SocketAddrV4) -> bool {
        let found = verdict((&self.workloads, &self.verdicts), client.into(), (*to.ip()).into(), to.port(), Proto::Tcp);
        found.is_some_and(|(_, is_allowed)| !is_allowed)
    }
}

/// What the entries are made from. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Default)]
pub(crate) struct Intentions {
    allocs: RoutedAllocs,
    nodes: RoutedNodes,
    /// Addresses of this node and its allocations.
    own: Vec<IpNet>,
    /// `None` until a server has sent the intentions.
    rules: Option<Arc<ConnectRules>>,
    /// Only its policy and its intentions, and those only while restrictions apply.
    mesh: RoutedMesh,
    named: Arc<Named>,
    /// Empty unless restrictions apply.
    listeners: Listeners,
    by_address: OrdSet<(Be32, AllocId)>,
    /// Addresses with protected ports.
    protected: OrdSet<Be32>,
    /// Those of them with a service that asks for intentions.
    guarded: OrdSet<Be32>,
    identities: Identities,
}

/// The services that intentions name. All others of a namespace are treated alike.
#[derive(Debug, Default, PartialEq)]
struct Named {
    sources: BTreeSet<String>,
    destinations: BTreeSet<String>,
    /// The destinations of intentions that refuse connections.
    denied: BTreeSet<String>,
    /// The services that are guarded only to keep Compose's networks apart.
    in_networks: BTreeSet<String>,
}

/// What a change affects.
#[derive(Debug, Default)]
pub(crate) struct Affected {
    pub all: bool,
    pub addresses: BTreeSet<Be32>,
}

impl Intentions {
    /// Continues beside the identities in existing maps, whose meaning is not known any more.
    pub fn adopt(workloads: &Workloads, verdicts: &Verdicts) -> Self {
        // An agent that was interrupted while writing may have left verdicts about identities that no address has yet.
        let known = workloads.values().copied().chain(verdicts.keys().map(|(attempt, _)| attempt.source));
        Self { identities: Identities::beside(known), ..Self::default() }
    }

    /// Whether the entries can be made. Otherwise those in the maps stay.
    pub fn is_known(&self) -> bool {
        self.rules.is_some() || self.guarded.is_empty()
    }

    pub fn update(&mut self, snapshot: &Snapshot) -> Affected {
        let before = self.clone();
        let routing = &snapshot.routing;
        let node_changes = NodeChange::between(&before.nodes, &routing.nodes);
        self.nodes = routing.nodes.clone();
        if node_changes.iter().any(|change| change.id == snapshot.node_id) {
            self.own = own_ranges(snapshot);
        }
        let has_new_rules = self.update_rules(snapshot);

        // Find the addresses whose allocations or instances have changed.
        let of_allocs = self.update_allocs(&routing.allocs);
        let no_services = RoutedServices::new();
        let services = if self.mesh.policy.restrictions.apply { &routing.services } else { &no_services };
        let no_allocs = RoutedAllocs::new();
        let allocs = if self.mesh.policy.restrictions.apply { &routing.allocs } else { &no_allocs };
        let moved = node_changes.iter().filter(|change| change.affects_addresses()).map(|change| change.id).collect();
        let mut addresses = self.listeners.update(services, allocs, snapshot, moved);
        addresses.extend(&of_allocs);

        // The rules and the nodes' blocks concern every protected port.
        let mut reviewed = addresses.clone();
        if has_new_rules {
            reviewed.extend(self.by_address.iter().map(|(address, _)| *address));
            reviewed.extend(self.listeners.addresses());
        }
        for address in reviewed {
            self.review(address);
        }
        let is_used = self.is_needed() || before.is_needed();
        let has_new_blocks = node_changes.iter().any(NodeChange::affects_addresses);
        let mut all = has_new_rules || (has_new_blocks && is_used && before.of_nodes() != self.of_nodes());

        // So does a caller that appears or disappears, if any port may have a verdict of its own for it.
        for address in of_allocs {
            let old = before.caller_at(address);
            let new = self.caller_at(address);
            if old == new {
                continue;
            }
            if let Some(caller) = new {
                let novelty = self.identities.acquire(&caller);
                all |= self.named.may_single_out(&caller, novelty);
            }
            if let Some(caller) = old {
                let novelty = self.identities.release(&caller);
                all |= self.named.may_single_out(&caller, novelty);
            }
        }
        Affected { all, addresses }
    }

    /// Returns whether they have changed.
    fn update_rules(&mut self, snapshot: &Snapshot) -> bool {
        let RoutedMesh { policy, intentions, .. } = &snapshot.routing.mesh;
        let mut mesh = RoutedMesh::default();
        if policy.restrictions.apply {
            mesh.policy = Arc::clone(policy);
            mesh.intentions = intentions.clone();
        }
        if self.rules == snapshot.rules && self.mesh == mesh {
            return false;
        }
        self.named = Arc::new(Named::new(snapshot.rules.as_deref(), &mesh));
        self.rules.clone_from(&snapshot.rules);
        self.mesh = mesh;
        true
    }

    /// Returns the addresses whose allocations have changed.
    fn update_allocs(&mut self, allocs: &RoutedAllocs) -> BTreeSet<Be32> {
        let mut addresses = BTreeSet::new();
        let previous = std::mem::replace(&mut self.allocs, allocs.clone());
        for change in previous.diff(allocs) {
            let (old, new) = match change {
                DiffItem::Add(_, new) => (None, Some(new)),
                DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
                DiffItem::Remove(_, old) => (Some(old), None),
            };
            let key = |alloc: &Arc<RoutedAlloc>| Some((be32(alloc.address).filter(|at| !at.is_zero())?, alloc.id));
            if let Some((address, id)) = old.and_then(key) {
                self.by_address.remove(&(address, id));
                addresses.insert(address);
            }
            if let Some((address, id)) = new.and_then(key) {
                self.by_address.insert((address, id));
                addresses.insert(address);
            }
        }
        addresses
    }

    /// Records whether the address has protected ports, and guarded ones.
    fn review(&mut self, address: Be32) {
        let ports = self.ports_at(address).by_port;
        if ports.is_empty() {
            self.protected.remove(&address);
        } else {
            self.protected.insert(address);
        }
        if ports.values().all(|protection| protection.guards.is_empty()) {
            self.guarded.remove(&address);
        } else {
            self.guarded.insert(address);
        }
    }

    /// The allocations that claim the address. A lost one may still run, but counts only until another has the address.
    fn at(&self, address: Be32) -> impl Iterator<Item = &Arc<RoutedAlloc>> {
        let claims = move || {
            let from = (address, AllocId::from_random(0));
            let here = self.by_address.range(from..).take_while(move |(found, _)| *found == address);
            here.filter_map(move |(_, id)| self.allocs.get(id))
        };
        let are_all_lost = claims().all(|alloc| alloc.is_lost);
        claims().filter(move |alloc| are_all_lost || !alloc.is_lost)
    }

    /// Before the servers know that an address was reassigned, two allocations may claim it: then what both have counts.
    fn caller_at(&self, address: Be32) -> Option<Caller> {
        let mut allocs = self.at(address);
        let first = allocs.next()?;
        let mut common = Caller { namespace: first.namespace.clone(), services: first.services.clone() };
        for other in allocs {
            common.services.retain(|service| other.services.contains(service));
            if other.namespace != common.namespace {
                common.namespace.clear();
            }
        }
        Some(common)
    }

    /// Whether a service at the port asks for intentions.
    pub fn is_guarded(&self, address: IpAddr, port: u16) -> bool {
        let ports = be32(address).map(|address| self.guards_at(address)).unwrap_or_default();
        ports.contains_key(&port) || ports.contains_key(&EVERY_PORT)
    }

    pub fn protects_any_at(&self, address: IpAddr) -> bool {
        be32(address).is_some_and(|address| self.protected.contains(&address))
    }

    pub fn own_address(&self) -> Option<IpAddr> {
        self.own.last().map(IpNet::addr)
    }

    pub fn own_ranges(&self) -> impl Iterator<Item = IpNet> {
        self.own.iter().copied()
    }

    fn is_own(&self, address: Be32) -> bool {
        let address = IpAddr::V4(address.into());
        self.own.iter().any(|range| range.contains(&address))
    }

    pub fn is_needed(&self) -> bool {
        !self.protected.is_empty()
    }

    /// The services of an identity.
    pub fn services_of(&self, identity: u32) -> &[String] {
        let found = self.identities.callers().find(|(_, number)| *number == identity);
        found.map(|(caller, _)| caller.services.as_slice()).unwrap_or_default()
    }
}

impl Named {
    fn new(rules: Option<&ConnectRules>, mesh: &RoutedMesh) -> Self {
        let mut named = Self::default();
        for (source, destination, _) in rules.into_iter().flat_map(ConnectRules::iter) {
            named.sources.insert(source.to_owned());
            if source.starts_with(NETWORK_PREFIX) {
                named.in_networks.insert(destination.to_owned());
            }
        }
        for intention in mesh.intentions.values() {
            named.sources.insert(intention.source.clone());
            named.destinations.insert(intention.destination.clone());
            if intention.refuses_connections() {
                named.denied.insert(intention.destination.clone());
            }
        }
        named
    }

    fn has_source(&self, caller: &Caller) -> bool {
        caller.services.iter().any(|service| self.sources.contains(service))
    }

    fn may_single_out(&self, caller: &Caller, novelty: Novelty) -> bool {
        novelty == Novelty::Namespace || (novelty == Novelty::Identity && self.has_source(caller))
    }
}

/// This node's blocks, followed by its address.
fn own_ranges(snapshot: &Snapshot) -> Vec<IpNet> {
    let own = snapshot.routing.nodes.get(snapshot.node_id);
    own.into_iter().flat_map(|own| own.blocks.iter().copied().chain([own.address.into()])).collect()
}
