//! The content of the kernel maps as a value. [`crate::compile()`] produces the intended one, the
//! present one is read from the maps, and [`diff`] determines what has to be written.

use crate::intentions::{Verdict, Verdicts, Workloads};
use crate::tags::Proto;
use abi::{Backend, Be32, Endpoint, IntentionKey, Ip6, Node, Policy, RingHead, Source, Uplink, VipKey, VipValue};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddrV4};
use std::sync::Arc;

/// Difference in prefix length between an IPv4 range and its IPv4-mapped form (RFC 4291, section
/// 2.5.5.2).
pub(crate) const MAPPED_LEN: u8 = 96;

/// The content of every map that user space fills, without all-zero array entries.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MapImage {
    pub uplink: Uplink,
    /// The uplink's secondary IPv6 addresses, by their surrogate IPv4 addresses.
    pub external_addrs: BTreeMap<Be32, Ip6>,
    pub vips: BTreeMap<VipKey, VipValue>,
    /// Policies by frontend.
    pub policies: BTreeMap<u32, Policy>,
    /// Allowed clients of frontends whose policy restricts them, with prefix length. IPv4 ranges are in
    /// IPv4-mapped form.
    pub sources: BTreeSet<(Source, u8)>,
    /// Rings by index into `ring_heads`. A ring without slots keeps its last generation.
    pub rings: BTreeMap<u32, Ring>,
    pub backends: BTreeMap<u32, Backend>,
    /// IPv6 addresses of external backends, by their surrogate IPv4 addresses.
    pub external_ipv6: BTreeMap<Be32, Ip6>,
    pub nodes: BTreeMap<u32, Node>,
    pub node_by_addr: BTreeMap<Be32, u32>,
    pub blocks: BTreeMap<Be32, u32>,
    pub endpoints: BTreeMap<Be32, Endpoint>,
    pub workloads: Workloads,
    pub intentions: Verdicts,
}

impl MapImage {
    /// All tables, with the number of used entries and the capacity.
    pub fn usage(&self) -> [(&'static str, u32, u32); 11] {
        use abi::maps as max;
        let slots = self.rings.values().map(|ring| ring.slots.len()).sum();
        let entries = |table, used: usize, capacity| (table, u32::try_from(used).unwrap_or(u32::MAX), capacity);
        [
            entries("vips", self.vips.len(), max::VIPS_MAX),
            entries("sources", self.sources.len(), max::SOURCES_MAX),
            entries("rings", self.rings.len(), max::RING_HEADS_MAX),
            entries("ring_slots", slots, max::RING_SLOTS_MAX),
            entries("backends", self.backends.len(), max::BACKENDS_MAX),
            entries("outside_addresses", self.external_ipv6.len(), max::EXTERNAL_BACKENDS_MAX),
            entries("nodes", self.nodes.len(), max::NODES_MAX),
            entries("blocks", self.blocks.len(), max::BLOCKS_MAX),
            entries("endpoints", self.endpoints.len(), max::ENDPOINTS_MAX),
            entries("workloads", self.workloads.len(), max::WORKLOADS_MAX),
            entries("intentions", self.intentions.len(), max::INTENTIONS_MAX),
        ]
    }

    /// Addresses of backends that are gone but keep their ids for a while.
    pub fn removed_backends(&self) -> impl Iterator<Item = (Proto, SocketAddrV4)> + '_ {
        self.backends.values().filter(|backend| is_down(backend)).map(address_of)
    }

    /// The frontend whose ring new flows of an address family follow. `None` if none of its backends accepts them.
    pub(crate) fn frontend_for(&self, frontend_key: &VipKey, is_ipv6: bool) -> Option<&VipValue> {
        let vip = self.vips.get(frontend_key)?;
        let other_family = if is_ipv6 { abi::VIP_ONLY_IPV4 } else { abi::VIP_ONLY_IPV6 };
        match vip.flags & other_family {
            0 => Some(vip),
            _ if is_ipv6 => self.vips.get(&frontend_key.for_ipv6()),
            _ => None,
        }
    }
}

impl MapImage {
    /// The IPv4 address that is the map key of a destination address. `None` for an unknown IPv6 address.
    pub fn map_key(&self, address: IpAddr) -> Option<Be32> {
        match address {
            IpAddr::V4(address) => Some(address.into()),
            IpAddr::V6(address) => {
                self.uplink.to_ipv4_key(address.into(), |surrogate| self.external_addrs.get(&surrogate).copied())
            }
        }
    }

    /// Replaces the entries of `old` by those of `new`, except for the uplink and its addresses.
    pub(crate) fn replace(&mut self, old: &Self, new: Self) {
        replace_entries(&mut self.vips, &old.vips, new.vips);
        replace_entries(&mut self.policies, &old.policies, new.policies);
        replace_entries(&mut self.rings, &old.rings, new.rings);
        replace_entries(&mut self.backends, &old.backends, new.backends);
        replace_entries(&mut self.external_ipv6, &old.external_ipv6, new.external_ipv6);
        replace_entries(&mut self.nodes, &old.nodes, new.nodes);
        replace_entries(&mut self.node_by_addr, &old.node_by_addr, new.node_by_addr);
        replace_entries(&mut self.blocks, &old.blocks, new.blocks);
        replace_entries(&mut self.endpoints, &old.endpoints, new.endpoints);
        replace_entries(&mut self.workloads, &old.workloads, new.workloads);
        replace_entries(&mut self.intentions, &old.intentions, new.intentions);
        for source in &old.sources {
            self.sources.remove(source);
        }
        self.sources.extend(new.sources);
    }
}

fn replace_entries<K: Ord, V>(current: &mut BTreeMap<K, V>, old: &BTreeMap<K, V>, new: BTreeMap<K, V>) {
    for key in old.keys() {
        current.remove(key);
    }
    current.extend(new);
}

/// A published ring: its head, and the backend ids in its slab (`head.size()` of them).
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Ring {
    pub head: RingHead,
    pub slots: Arc<[u32]>,
}

/// Writes to the maps. Their order guarantees that packets never encounter a reference to a missing
/// entry.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MapDelta {
    pub writes: Vec<Write>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    SetUplink(Uplink),
    SetExternalAddr(Be32, Ip6),
    RemoveExternalAddr(Be32),
    SetExternalIpv6(Be32, Ip6),
    RemoveExternalIpv6(Be32),
    SetEndpoint(Be32, Endpoint),
    RemoveEndpoint(Be32),
    /// An all-zero value clears the entry.
    SetNode(u32, Node),
    SetNodeByAddr(Be32, u32),
    RemoveNodeByAddr(Be32),
    SetBlock(Be32, u32),
    RemoveBlock(Be32),
    /// An all-zero value clears the entry.
    SetBackend(u32, Backend),
    /// Fills a slab that no head refers to.
    SetSlots {
        base: u32,
        slots: Arc<[u32]>,
    },
    /// Publishes a ring with a single aligned 64-bit store.
    SetHead {
        ring: u32,
        head: RingHead,
    },
    /// An all-zero value clears the entry.
    SetPolicy(u32, Policy),
    SetSource(Source, u8),
    RemoveSource(Source, u8),
    SetWorkload(Be32, u8, u32),
    RemoveWorkload(Be32, u8),
    SetIntention(IntentionKey, u8, Verdict),
    RemoveIntention(IntentionKey, u8),
    SetVip(VipKey, VipValue),
    RemoveVip(VipKey),
}

impl MapDelta {
    /// Addresses of backends that these writes mark as down.
    pub fn removed_backends(&self) -> impl Iterator<Item = (Proto, SocketAddrV4)> + '_ {
        self.writes.iter().filter_map(|write| match write {
            Write::SetBackend(_, backend) if is_down(backend) => Some(address_of(backend)),
            _ => None,
        })
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}

/// Determines the writes that turn `present` into `wanted`. Entries are added before references to
/// them, and removed after these.
pub fn diff(present: &MapImage, wanted: &MapImage) -> MapDelta {
    let mut writes = Vec::new();

    // Write what a frontend's packets need before the frontend itself.
    add_targets(present, wanted, &mut writes);
    publish_rings(present, wanted, &mut writes);
    set_intentions(present, wanted, &mut writes);
    // Allowed clients must be written before the frontend that they may reach.
    writes.extend(wanted.sources.difference(&present.sources).map(|(source, len)| Write::SetSource(*source, *len)));
    writes.extend(set(&present.policies, &wanted.policies, Write::SetPolicy));

    // Write the frontends backwards, so that IPv6 flows find an entry of their own before the common one sends them
    // there.
    let vips: Vec<Write> = set(&present.vips, &wanted.vips, Write::SetVip).collect();
    writes.extend(vips.into_iter().rev());
    if present.uplink != wanted.uplink {
        writes.push(Write::SetUplink(wanted.uplink));
    }

    // Remove frontends first, and then what they referred to.
    writes.extend(removed(&present.vips, &wanted.vips).map(|(key, _)| Write::RemoveVip(*key)));
    writes.extend(removed(&present.policies, &wanted.policies).map(|(id, _)| Write::SetPolicy(*id, Policy::default())));
    writes.extend(present.sources.difference(&wanted.sources).map(|(source, len)| Write::RemoveSource(*source, *len)));
    remove_intentions(present, wanted, &mut writes);
    remove_targets(present, wanted, &mut writes);
    MapDelta { writes }
}

/// Writes exceptions before the verdicts that they are exceptions from, and a single port's before those of all ports. The
/// identities of addresses come before the default verdicts, so that no client is wrongly denied or allowed in between.
fn set_intentions(present: &MapImage, wanted: &MapImage, writes: &mut Vec<Write>) {
    let mut verdicts: Vec<_> = changed(&present.intentions, &wanted.intentions).collect();
    verdicts.sort_by_key(|((attempt, len), _)| (attempt.port.get() == model::EVERY_PORT, Reverse(*len)));
    let mut exceptions = Vec::new();
    let mut defaults = Vec::new();
    for (key @ (attempt, len), verdict) in verdicts {
        // A port's first verdict takes it out of those for all ports.
        let is_new_port = attempt.port.get() != model::EVERY_PORT && !present.intentions.contains_key(key);
        let is_exception = u32::from(*len) > IntentionKey::PORT_BITS || is_new_port;
        if is_exception { &mut exceptions } else { &mut defaults }.push(Write::SetIntention(*attempt, *len, *verdict));
    }

    let identities = changed(&present.workloads, &wanted.workloads);
    let identities = identities.map(|((addr, len), identity)| Write::SetWorkload(*addr, *len, *identity));
    let (addresses, blocks): (Vec<_>, Vec<_>) =
        identities.partition(|write| matches!(write, Write::SetWorkload(_, len, _) if u32::from(*len) == u32::BITS));
    writes.extend(exceptions.into_iter().chain(addresses).chain(blocks).chain(defaults));
}

fn remove_intentions(present: &MapImage, wanted: &MapImage, writes: &mut Vec<Write>) {
    let stale = removed(&present.workloads, &wanted.workloads);
    writes.extend(stale.map(|((addr, len), _)| Write::RemoveWorkload(*addr, *len)));
    // Each verdict goes before the exceptions from it.
    let mut stale: Vec<_> = removed(&present.intentions, &wanted.intentions).collect();
    stale.sort_by_key(|((attempt, len), _)| (attempt.port.get() != model::EVERY_PORT, *len));
    writes.extend(stale.into_iter().map(|((attempt, len), _)| Write::RemoveIntention(*attempt, *len)));
}

fn add_targets(present: &MapImage, wanted: &MapImage, writes: &mut Vec<Write>) {
    writes.extend(set(&present.external_addrs, &wanted.external_addrs, Write::SetExternalAddr));
    writes.extend(set(&present.external_ipv6, &wanted.external_ipv6, Write::SetExternalIpv6));
    writes.extend(set(&present.endpoints, &wanted.endpoints, Write::SetEndpoint));
    writes.extend(set(&present.nodes, &wanted.nodes, Write::SetNode));
    writes.extend(set(&present.node_by_addr, &wanted.node_by_addr, Write::SetNodeByAddr));
    writes.extend(set(&present.blocks, &wanted.blocks, Write::SetBlock));

    // A backend is marked as down only after the new rings are published; see `remove_targets`.
    let live = changed(&present.backends, &wanted.backends).filter(|(_, backend)| !is_down(backend));
    writes.extend(live.map(set_backend));
}

/// Writes changed rings: first the slabs, then the heads that refer to them.
fn publish_rings(present: &MapImage, wanted: &MapImage, writes: &mut Vec<Write>) {
    let changed: Vec<_> = changed(&present.rings, &wanted.rings).collect();
    let filled = changed.iter().filter(|(_, ring)| !ring.slots.is_empty());
    writes.extend(filled.map(|(_, ring)| Write::SetSlots { base: ring.head.base(), slots: ring.slots.clone() }));
    writes.extend(changed.iter().map(|(index, ring)| Write::SetHead { ring: **index, head: ring.head }));
}

fn remove_targets(present: &MapImage, wanted: &MapImage, writes: &mut Vec<Write>) {
    // Rings refer to backends, and backends to nodes and addresses, so they are removed in this order.
    let no_ring = |(ring, _): (&u32, &Ring)| Write::SetHead { ring: *ring, head: RingHead::EMPTY };
    writes.extend(removed(&present.rings, &wanted.rings).map(no_ring));

    let down = changed(&present.backends, &wanted.backends).filter(|(_, backend)| is_down(backend));
    writes.extend(down.map(set_backend));
    let no_backend = |(id, _): (&u32, &Backend)| Write::SetBackend(*id, Backend::default());
    writes.extend(removed(&present.backends, &wanted.backends).map(no_backend));

    writes.extend(removed(&present.blocks, &wanted.blocks).map(|(block, _)| Write::RemoveBlock(*block)));
    writes.extend(removed(&present.node_by_addr, &wanted.node_by_addr).map(|(addr, _)| Write::RemoveNodeByAddr(*addr)));
    writes.extend(removed(&present.nodes, &wanted.nodes).map(|(index, _)| Write::SetNode(*index, Node::default())));
    writes.extend(removed(&present.endpoints, &wanted.endpoints).map(|(addr, _)| Write::RemoveEndpoint(*addr)));
    let stale = removed(&present.external_addrs, &wanted.external_addrs);
    writes.extend(stale.map(|(surrogate, _)| Write::RemoveExternalAddr(*surrogate)));
    let stale = removed(&present.external_ipv6, &wanted.external_ipv6);
    writes.extend(stale.map(|(surrogate, _)| Write::RemoveExternalIpv6(*surrogate)));
}

fn set_backend((id, backend): (&u32, &Backend)) -> Write {
    Write::SetBackend(*id, *backend)
}

fn address_of(backend: &Backend) -> (Proto, SocketAddrV4) {
    (Proto::of(backend.proto), SocketAddrV4::new(backend.addr.into(), backend.port.get()))
}

fn is_down(backend: &Backend) -> bool {
    backend.flags & abi::BACKEND_DOWN != 0
}

fn set<'a, K: Ord + Copy, V: PartialEq + Copy>(
    present: &'a BTreeMap<K, V>,
    wanted: &'a BTreeMap<K, V>,
    write: impl Fn(K, V) -> Write + 'a,
) -> impl Iterator<Item = Write> + 'a {
    changed(present, wanted).map(move |(key, value)| write(*key, *value))
}

fn changed<'a, K: Ord, V: PartialEq>(
    present: &'a BTreeMap<K, V>,
    wanted: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    wanted.iter().filter(|(key, value)| present.get(key) != Some(value))
}

fn removed<'a, K: Ord, V>(
    present: &'a BTreeMap<K, V>,
    wanted: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    present.iter().filter(|(key, _)| !wanted.contains_key(key))
}
