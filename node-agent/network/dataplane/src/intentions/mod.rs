//! Which allocations may connect to the ports that intentions protect.
//!
//! Each list of services that an allocation has gets a number, its identity. Addresses map to identities, and a
//! protected port lists the identities that are treated unlike an allocation without services. Numbers are never
//! reused while a kernel may know their old meaning.

use crate::compile::be32;
use crate::snapshot::Snapshot;
use abi::{Be16, Be32, IntentionKey, WORKLOAD_NO_SERVICE, WORKLOAD_NODE, maps};
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use ipnet::IpNet;
use model::service::connect::ANY;
use model::{AllocId, ConnectRules, EVERY_PORT, NodeChange, RoutedAlloc, RoutedAllocs, RoutedNodes, overlay_address};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

/// Entries of the map `workloads`: identities by address and prefix length.
pub type Workloads = BTreeMap<(Be32, u8), u32>;
/// Entries of the map `intentions`: whether an attempt succeeds, by its key and prefix length.
pub type Verdicts = BTreeMap<(IntentionKey, u8), bool>;

/// The entries of both maps.
#[derive(Clone, Debug)]
pub struct EnforcedIntentions {
    pub(crate) workloads: Workloads,
    pub(crate) verdicts: Verdicts,
}

impl EnforcedIntentions {
    /// Whether the programs would refuse a new connection.
    pub fn denies(&self, client: Ipv4Addr, to: SocketAddrV4) -> bool {
        let found = verdict((&self.workloads, &self.verdicts), client.into(), (*to.ip()).into(), to.port());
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
    by_address: OrdSet<(Be32, AllocId)>,
    /// Addresses with protected ports.
    protected: OrdSet<Be32>,
    /// With the number of addresses that have each.
    identities: OrdMap<Vec<String>, (u32, u32)>,
    last_identity: u32,
}

/// What a change affects.
#[derive(Debug, Default)]
pub(crate) struct Affected {
    pub all: bool,
    pub addresses: BTreeSet<Be32>,
}

#[derive(Debug, Default)]
pub(crate) struct Entries {
    pub workloads: Workloads,
    pub verdicts: Verdicts,
    /// Services whose verdicts did not fit. Only clients with an entry may connect to them.
    pub overflowed: BTreeSet<String>,
}

impl Intentions {
    /// Continues with the identities in existing maps, whose meaning is not known any more.
    pub fn adopt(workloads: &Workloads, verdicts: &Verdicts) -> Self {
        // An agent that was interrupted while writing may have left verdicts about identities that no address has yet.
        let known = workloads.values().copied().chain(verdicts.keys().map(|(attempt, _)| attempt.source));
        let last = known.filter(|identity| *identity != WORKLOAD_NODE).max();
        Self { last_identity: last.unwrap_or_default(), ..Self::default() }
    }

    /// Whether the entries can be made. Otherwise those in the maps stay.
    pub fn is_known(&self) -> bool {
        self.rules.is_some() || !self.is_needed()
    }

    pub fn update(&mut self, snapshot: &Snapshot) -> Affected {
        let before = self.clone();
        let node_changes = NodeChange::between(&before.nodes, &snapshot.routing.nodes);
        self.nodes = snapshot.routing.nodes.clone();
        if node_changes.iter().any(|change| change.id == snapshot.node_id) {
            self.own = own_ranges(snapshot);
        }
        self.rules = snapshot.rules.clone();
        let mut affected = self.update_allocs(&snapshot.routing.allocs);

        // The intentions and the nodes' blocks concern every protected port.
        let is_used = !self.allocs.is_empty() || !before.allocs.is_empty();
        let has_new_blocks = node_changes.iter().any(NodeChange::affects_addresses);
        affected.all =
            self.rules != before.rules || (has_new_blocks && is_used && before.of_nodes() != self.of_nodes());

        // So does an identity that appears or disappears, because any port may have a verdict for it.
        for address in &affected.addresses {
            let old = before.services_at(*address);
            let new = self.services_at(*address);
            if old == new {
                continue;
            }
            if let Some(services) = new {
                affected.all |= self.acquire_identity(services);
            }
            if let Some(services) = old {
                affected.all |= self.release_identity(&services);
            }
        }
        affected
    }

    fn update_allocs(&mut self, allocs: &RoutedAllocs) -> Affected {
        let mut addresses = BTreeSet::new();
        let previous = std::mem::replace(&mut self.allocs, allocs.clone());
        for change in previous.diff(allocs) {
            let (old, new) = match change {
                DiffItem::Add(_, new) => (None, Some(new)),
                DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
                DiffItem::Remove(_, old) => (Some(old), None),
            };
            let key = |alloc: &Arc<RoutedAlloc>| Some((be32(alloc.address)?, alloc.id));
            if let Some((address, id)) = old.and_then(key) {
                self.by_address.remove(&(address, id));
                addresses.insert(address);
            }
            if let Some((address, id)) = new.and_then(key) {
                self.by_address.insert((address, id));
                addresses.insert(address);
            }
        }

        for address in &addresses {
            if self.ports_at(*address).is_empty() {
                self.protected.remove(address);
            } else {
                self.protected.insert(*address);
            }
        }
        Affected { all: false, addresses }
    }

    /// Counts an address for an identity. Returns whether that is new.
    fn acquire_identity(&mut self, services: Vec<String>) -> bool {
        let number = self.last_identity + 1;
        let (identity, users) = self.identities.entry(services).or_insert((number, 0));
        *users += 1;
        self.last_identity = self.last_identity.max(*identity);
        *users == 1
    }

    /// Returns whether no address has the identity any more.
    fn release_identity(&mut self, services: &Vec<String>) -> bool {
        let Some((_, users)) = self.identities.get_mut(services) else { return false };
        *users -= 1;
        let is_over = *users == 0;
        if is_over {
            self.identities.remove(services);
        }
        is_over
    }

    fn at(&self, address: Be32) -> impl Iterator<Item = &Arc<RoutedAlloc>> {
        let from = (address, AllocId::from_random(0));
        let here = self.by_address.range(from..).take_while(move |(found, _)| *found == address);
        here.filter_map(|(_, id)| self.allocs.get(id))
    }

    /// The services of the allocation at this address. Before the servers know that an address was reassigned, two
    /// allocations may claim it: then those that both have.
    fn services_at(&self, address: Be32) -> Option<Vec<String>> {
        let mut lists = self.at(address).map(|alloc| &alloc.services);
        let mut common = lists.next()?.clone();
        for list in lists {
            common.retain(|service| list.contains(service));
        }
        Some(common)
    }

    /// Protected ports with their services.
    fn ports_at(&self, address: Be32) -> BTreeMap<u16, BTreeSet<&str>> {
        let mut ports: BTreeMap<u16, BTreeSet<&str>> = BTreeMap::new();
        for guarded in self.at(address).flat_map(|alloc| &alloc.guarded) {
            ports.entry(guarded.port).or_default().insert(&guarded.service);
        }
        ports
    }

    pub fn protects(&self, address: IpAddr, port: u16) -> bool {
        let ports = be32(address).map(|address| self.ports_at(address)).unwrap_or_default();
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

    pub fn is_needed(&self) -> bool {
        !self.protected.is_empty()
    }

    /// Addresses of the overlay are allocations without services, unless they have another entry.
    fn of_nodes(&self) -> Workloads {
        let blocks = self.nodes.iter().flat_map(|node| &node.blocks);
        let blocks =
            blocks.filter_map(|block| Some(((be32(block.network())?, block.prefix_len()), WORKLOAD_NO_SERVICE)));
        let own = self.nodes.iter().filter_map(|node| be32(overlay_address(&node.blocks)?));
        blocks.chain(own.map(|address| ((address, HOST_LEN), WORKLOAD_NODE))).collect()
    }

    /// All entries; those of ports in `local` take priority if the map is full.
    pub fn entries(&self, local: &BTreeSet<Be32>) -> Entries {
        if !self.is_needed() {
            return Entries::default();
        }

        // The allocations' addresses get the capacity that the nodes leave.
        let mut workloads = self.of_nodes();
        let addresses: BTreeSet<Be32> = self.by_address.iter().map(|(address, _)| *address).collect();
        let capacity = (maps::WORKLOADS_MAX as usize).saturating_sub(workloads.len());
        workloads.extend(addresses.iter().take(capacity).filter_map(|address| self.identity_at(*address)));
        // Clients without an entry could be anybody.
        let is_known = addresses.len() <= capacity;

        let (here, elsewhere): (Vec<Be32>, Vec<Be32>) =
            self.protected.iter().copied().partition(|address| local.contains(address));
        let mut entries = Entries { workloads, ..Entries::default() };
        self.add_verdicts(here.into_iter().chain(elsewhere), is_known, &mut entries);
        entries
    }

    /// The entries of some addresses, assuming that all fit.
    pub fn entries_of(&self, addresses: &BTreeSet<Be32>) -> Entries {
        if !self.is_needed() {
            return Entries::default();
        }
        let workloads = addresses.iter().filter_map(|address| self.identity_at(*address)).collect();
        let mut entries = Entries { workloads, ..Entries::default() };
        self.add_verdicts(addresses.iter().copied(), true, &mut entries);
        entries
    }

    fn identity_at(&self, address: Be32) -> Option<((Be32, u8), u32)> {
        let (identity, _) = self.identities.get(&self.services_at(address)?)?;
        Some(((address, HOST_LEN), *identity))
    }

    fn add_verdicts(&self, addresses: impl Iterator<Item = Be32>, is_known: bool, entries: &mut Entries) {
        // Reserve each port's default verdict first. The verdicts for single identities share what is left.
        let ports = addresses.flat_map(|address| self.ports_at(address).into_iter().map(move |port| (address, port)));
        let ports: Vec<_> = ports.take(maps::INTENTIONS_MAX as usize).collect();
        let mut capacity = maps::INTENTIONS_MAX as usize - ports.len();

        // Ports with the same services have the same verdicts, so they are evaluated once.
        let mut evaluated = BTreeMap::new();
        for (addr, (port, services)) in ports {
            let verdicts = evaluated.entry(services).or_insert_with_key(|services| self.evaluate(services, is_known));
            let fits = verdicts.others.len() <= capacity;
            let attempt = |source| IntentionKey { addr, port: Be16::new(port), pad: 0, source };
            // A port whose exceptions do not fit denies everybody.
            entries.verdicts.insert((attempt(0), IntentionKey::PORT_BITS as u8), verdicts.plain && fits);
            if fits {
                capacity -= verdicts.others.len();
                for identity in &verdicts.others {
                    entries.verdicts.insert((attempt(*identity), IntentionKey::BITS as u8), !verdicts.plain);
                }
            }
            if !fits || !is_known {
                entries.overflowed.extend(verdicts.services.iter().cloned());
            }
        }
    }

    /// Evaluates a port: a client is allowed if one of the client's services may connect to one of the port's.
    fn evaluate(&self, services: &BTreeSet<&str>, is_known: bool) -> PortVerdicts {
        let may = |sources: &[String]| {
            self.rules.as_ref().is_some_and(|rules| services.iter().any(|service| rules.allow_caller(sources, service)))
        };
        let anybody_may = may(&[ANY.to_owned()]);
        let plain = is_known && anybody_may;
        let others = self.identities.iter().filter(|(sources, _)| {
            let is_allowed = if sources.is_empty() { anybody_may } else { may(sources) };
            is_allowed != plain
        });
        let others = others.map(|(_, (identity, _))| *identity).collect();
        PortVerdicts { plain, others, services: services.iter().map(|service| (*service).to_owned()).collect() }
    }

    /// The services of an identity.
    pub fn services_of(&self, identity: u32) -> &[String] {
        let found = self.identities.iter().find(|(_, (number, _))| *number == identity);
        found.map(|(services, _)| services.as_slice()).unwrap_or_default()
    }
}

/// This node's blocks, followed by its address.
fn own_ranges(snapshot: &Snapshot) -> Vec<IpNet> {
    let own = snapshot.routing.nodes.get(snapshot.node_id);
    own.into_iter().flat_map(|own| own.blocks.iter().copied().chain([own.address.into()])).collect()
}

/// The verdicts for one port.
struct PortVerdicts {
    /// Allocations without services.
    plain: bool,
    /// Identities of which the opposite is true.
    others: Vec<u32>,
    services: Vec<String>,
}

/// Prefix length of a single address.
const HOST_LEN: u8 = 32;

/// Looks up a connection attempt as the programs do. `None` if intentions do not apply to it.
pub(crate) fn verdict(
    (workloads, verdicts): (&Workloads, &Verdicts),
    client: Be32,
    addr: Be32,
    port: u16,
) -> Option<(u32, bool)> {
    // The client's identity is that of the longest prefix that matches its address.
    let prefix =
        |len: u8| Be32::new(client.get() & u32::MAX.checked_shl(u32::from(HOST_LEN - len)).unwrap_or_default());
    let identity = *(0..=HOST_LEN).rev().find_map(|len| workloads.get(&(prefix(len), len)))?;
    if identity == WORKLOAD_NODE || client == addr {
        return None;
    }

    // The port's own entries come before those for every port, and the identity's verdict before the default.
    let at = |port: u16| {
        let attempt = |source| IntentionKey { addr, port: Be16::new(port), pad: 0, source };
        let own = verdicts.get(&(attempt(identity), IntentionKey::BITS as u8));
        own.or_else(|| verdicts.get(&(attempt(0), IntentionKey::PORT_BITS as u8)))
    };
    at(port).or_else(|| at(EVERY_PORT)).map(|allowed| (identity, *allowed))
}
