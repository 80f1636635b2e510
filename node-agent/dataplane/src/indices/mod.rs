//! Assigns numbers to frontends, rings, backends and nodes in the kernel's maps, and places the slabs
//! of rings.
//!
//! Numbers are stable, because flows refer to them, and a freed number is reused only after a grace
//! period. All assignments can be read back from a [`MapImage`], so that a restarted agent continues
//! with the existing maps: there a backend in its grace period is marked as down, and such a ring is a
//! head without slots.

pub(crate) mod free_list;

use crate::image::{MapDelta, MapImage, Ring, Write, diff};
use crate::indices::free_list::FreeList;
use crate::intentions::Intentions;
use crate::maglev::{self, Member};
use crate::tags::{EdgePort, Proto};
use abi::{Backend, Be16, Be32, RingHead, VipKey, VipValue};
use ipnet::IpNet;
use model::{AllocatedPort, MappedIpv6Prefix, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

/// How long flows may refer to a removed backend or frontend.
pub const FLOW_GRACE: Duration = Duration::from_secs(15 * 60);

/// How long a packet in progress may still read a replaced slab or index. In reality that takes
/// microseconds.
pub const READER_GRACE: Duration = Duration::from_secs(2);

/// The assignments of the last compilation.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Indices {
    image: MapImage,
    /// Members of each ring, so that unchanged rings need not be computed again. Empty after a restart.
    members: BTreeMap<u32, Vec<RingMember>>,
    /// Since when each slowly starting backend has received new flows.
    active_since: BTreeMap<BackendKey, Timestamp>,
    /// Backend ids by key, including those in their grace period.
    by_key: BTreeMap<BackendKey, u32>,
    /// All backend ids below this are in use.
    backends_from: u32,
    /// All ring numbers below this are in use until the next sweep.
    rings_from: u32,
    /// Free ranges between the slabs of rings, including replaced ones in their grace period.
    free_slots: FreeList,
    retired: Retired,
    pub(crate) intentions: Intentions,
}

/// When each number or slab was freed; all are in their grace period.
#[derive(Clone, Debug, PartialEq, Default)]
struct Retired {
    rings: BTreeMap<u32, Timestamp>,
    backends: BTreeMap<u32, Timestamp>,
    nodes: BTreeMap<u32, Timestamp>,
    /// Length and time by the slab's start.
    slabs: BTreeMap<u32, (u32, Timestamp)>,
}

/// Identity of a backend: equal keys get the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackendKey {
    pub addr: Be32,
    pub port: Be16,
    pub proto: u8,
    pub service: u32,
}

/// A backend in a ring: the input for computing the ring, and the id for its slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RingMember {
    pub member: Member,
    pub id: u32,
}

/// Result of a partial compilation.
pub(crate) struct PartialCompilation {
    image: MapImage,
    members: BTreeMap<u32, Vec<RingMember>>,
    active_since: BTreeMap<BackendKey, Timestamp>,
    backends_from: u32,
    rings_from: u32,
    free_slots: FreeList,
    now: Timestamp,
}

impl Indices {
    /// Replaces the entries of `old` by a partial compilation. Returns the resulting writes in order.
    pub(crate) fn replace(&mut self, old: &MapImage, partial: PartialCompilation) -> MapDelta {
        let PartialCompilation { image: mut new, members, active_since, backends_from, rings_from, free_slots, now } =
            partial;
        (self.backends_from, self.rings_from, self.free_slots) = (backends_from, rings_from, free_slots);
        self.retire(old, &mut new, now);
        let delta = diff(old, &new);
        for backend in old.backends.values() {
            self.active_since.remove(&BackendKey::of(backend));
        }
        self.active_since.extend(active_since);
        for ring in old.rings.keys() {
            self.members.remove(ring);
        }
        self.members.extend(members);
        self.by_key.extend(new.backends.iter().map(|(id, backend)| (BackendKey::of(backend), *id)));
        self.image.replace(old, new);
        delta
    }

    /// Starts the grace period of entries that the partial compilation has removed, and adds what remains
    /// of them to `new`.
    fn retire(&mut self, old: &MapImage, new: &mut MapImage, now: Timestamp) {
        self.retired.slabs.retain(|_, (_, since)| in_grace_period(Some(since), now, READER_GRACE));
        self.retired.nodes.retain(|_, since| in_grace_period(Some(since), now, READER_GRACE));
        for id in new.backends.keys() {
            self.retired.backends.remove(id);
        }
        for ring in new.rings.keys() {
            self.retired.rings.remove(ring);
        }
        for node in new.nodes.keys() {
            self.retired.nodes.remove(node);
        }
        for (id, backend) in &old.backends {
            new.backends.entry(*id).or_insert_with(|| {
                self.retired.backends.insert(*id, now);
                Backend { flags: backend.flags | abi::BACKEND_DOWN, ..*backend }
            });
        }
        for (index, ring) in &old.rings {
            let kept = new.rings.entry(*index).or_insert_with(|| {
                self.retired.rings.insert(*index, now);
                tombstone(ring)
            });
            if !ring.slots.is_empty() && kept.head != ring.head {
                let (base, length) = slab_of(ring);
                self.retired.slabs.insert(base, (length, now));
            }
        }
        let removed = old.nodes.keys().filter(|index| !new.nodes.contains_key(index));
        self.retired.nodes.extend(removed.map(|index| (*index, now)));
    }

    /// Frees the ids of backends that no flow can refer to any more.
    pub(crate) fn sweep(&mut self, now: Timestamp) -> MapDelta {
        let is_over = |since: &Timestamp| !in_grace_period(Some(since), now, FLOW_GRACE);
        let over = self.retired.backends.iter().filter(|(_, since)| is_over(since)).map(|(id, _)| *id);
        let over: Vec<u32> = over.collect();
        for id in &over {
            self.retired.backends.remove(id);
            if let Some(backend) = self.image.backends.remove(id) {
                self.by_key.remove(&BackendKey::of(&backend));
            }
            self.backends_from = self.backends_from.min(*id);
        }
        self.rings_from = 1;
        MapDelta { writes: over.into_iter().map(|id| Write::SetBackend(id, Backend::default())).collect() }
    }

    /// Whether the next compilation has room for rings that the last one had not, as no packet reads the slabs of replaced
    /// ones any more.
    pub(crate) fn has_freed_slots(&self, now: Timestamp) -> bool {
        self.retired.slabs.values().any(|(_, since)| !in_grace_period(Some(since), now, READER_GRACE))
    }

    /// Restores the assignments from existing maps. Everything in a grace period starts it anew.
    pub fn adopt(mut image: MapImage, now: Timestamp) -> Self {
        // After some upgrades, rings have to be filled again. Nobody else may get their numbers, which flows refer to.
        for frontend in image.vips.values().filter(|vip| vip.flags & abi::VIP_ECHO == 0) {
            image.rings.entry(frontend.ring).or_insert_with(|| tombstone(&Ring::default()));
        }
        let retired = Retired {
            rings: unused_rings(&image).map(|ring| (ring, now)).collect(),
            backends: image.backends.iter().filter(|(_, backend)| is_down(backend)).map(|(id, _)| (*id, now)).collect(),
            ..Retired::default()
        };
        let slabs = image.rings.values().filter(|ring| !ring.slots.is_empty()).map(slab_of).collect();
        let (by_key, backends_from) = (by_key(&image), first_free(&image.backends));
        let intentions = Intentions::adopt(&image.workloads, &image.intentions);
        let free_slots = FreeList::between(&slabs);
        Self { image, by_key, backends_from, free_slots, retired, intentions, ..Self::default() }
    }

    /// Whether a backend beside these is at the address.
    pub(crate) fn has_others_at(&self, addr: Be32, these: &BTreeMap<u32, Backend>) -> bool {
        let key = |port, proto, service| BackendKey { addr, port, proto, service };
        let all = key(Be16::new(0), 0, 0)..=key(Be16::new(u16::MAX), u8::MAX, u32::MAX);
        let mut ids = self.by_key.range(all).map(|(_, id)| id).filter(|id| !these.contains_key(id));
        ids.any(|id| self.image.backends.get(id).is_some_and(|backend| !is_down(backend)))
    }

    /// Ids of all services' backends at an address: of those that serve, and of those that are gone but keep their ids
    /// for a while.
    pub fn backends_at(&self, (proto, address): (Proto, SocketAddrV4)) -> (Vec<u32>, Vec<u32>) {
        let (addr, port, proto) = ((*address.ip()).into(), Be16::new(address.port()), proto.number());
        let key = |service| BackendKey { addr, port, proto, service };
        let ids = self.by_key.range(key(0)..=key(u32::MAX)).map(|(_, id)| *id);
        ids.partition(|id| self.image.backends.get(id).is_some_and(|backend| !is_down(backend)))
    }

    /// The map content after the last compilation.
    pub fn image(&self) -> &MapImage {
        &self.image
    }
}

/// Host ports in an image, without their labels, by the allocation's address. A restarted agent keeps them
/// until it is told about the allocation.
pub fn host_ports(image: &MapImage) -> BTreeMap<IpAddr, Vec<AllocatedPort>> {
    let mut found: BTreeMap<IpAddr, Vec<AllocatedPort>> = BTreeMap::new();
    let target_of = |value: &VipValue| {
        let backend = image.backends.get(image.rings.get(&value.ring)?.slots.first()?)?;
        let to = (IpAddr::V4(backend.addr.into()), backend.port.get());
        (backend.service == crate::compile::HOST_PORT).then_some(to)
    };
    // Every host port has an entry for each protocol. One of a host network has them at its address alone, others
    // at the node's own address and possibly more.
    let counts = |key: &VipKey| key.proto == abi::PROTO_TCP && !image.edges.contains_key(&key.addr);
    for (key, value) in image.vips.iter().filter(|(key, _)| counts(key)) {
        let Some((address, to)) = target_of(value) else { continue };
        let at_own = image.vips.get(&VipKey { addr: image.uplink.addr, ..*key }).and_then(target_of);
        let is_own = key.addr == image.uplink.addr;
        if is_own || at_own != Some((address, to)) {
            let (label, at) = (String::new(), (!is_own).then(|| IpAddr::V4(key.addr.into())));
            let port = AllocatedPort { label, host_port: key.port.get(), to, address: at };
            found.entry(address).or_default().push(port);
        }
    }
    found
}

/// The node's own address blocks in an image, the one with the mesh address first.
pub fn own_blocks(image: &MapImage) -> Vec<IpNet> {
    let own = image.blocks.iter().filter(|(_, node)| **node == abi::NODE_SELF);
    let block = |address: Ipv4Addr| IpNet::new(IpAddr::V4(address), abi::BLOCK_PREFIX_LEN as u8).ok();
    let mut blocks: Vec<IpNet> = own.filter_map(|(address, _)| block((*address).into())).collect();
    let overlay_address = IpAddr::V4(image.uplink.overlay_addr.into());
    blocks.sort_by_key(|block| !block.contains(&overlay_address));
    blocks
}

/// Ports in an image at which the node's own addresses lead to instances or allocations.
pub fn edge_ports(image: &MapImage) -> BTreeSet<EdgePort> {
    let edges = image.vips.iter().filter(|(_, vip)| vip.flags & abi::VIP_EDGE != 0);
    let port = |dialled: &VipKey| EdgePort { port: dialled.port.get(), proto: Proto::of(dialled.proto) };
    edges.map(|(dialled, _)| port(dialled)).collect()
}

/// Whether a port of one of the node's addresses leads to instances or allocations in an image.
pub fn is_frontend(image: &MapImage, address: IpAddr, port: EdgePort) -> bool {
    let EdgePort { port, proto } = port;
    let dialled = |addr| VipKey { addr, port: Be16::new(port), proto: proto.number(), pad: 0 };
    image.map_key(address).is_some_and(|addr| image.vips.contains_key(&dialled(addr)))
}

/// Ports in an image on which instances of services listen in the node's own network, or did a moment ago.
pub fn instance_ports(image: &MapImage) -> BTreeSet<EdgePort> {
    let here = abi::BACKEND_LOCAL | abi::BACKEND_HOST;
    let own = image.backends.values().filter(|backend| backend.flags & here == here);
    own.map(|backend| EdgePort { port: backend.port.get(), proto: Proto::of(backend.proto) }).collect()
}

/// Prefix of the mesh's IPv6 addresses in an image.
pub fn ipv6_prefix(image: &MapImage) -> Option<MappedIpv6Prefix> {
    let prefix = image.uplink.ipv6_prefix.to_bytes().first_chunk().copied().map(MappedIpv6Prefix::from_bytes);
    prefix.filter(|_| !image.uplink.ipv6_prefix.is_zero())
}

fn by_key(image: &MapImage) -> BTreeMap<BackendKey, u32> {
    image.backends.iter().map(|(id, backend)| (BackendKey::of(backend), *id)).collect()
}

/// An empty ring that preserves the number and the last generation of a removed one.
fn tombstone(ring: &Ring) -> Ring {
    Ring { head: RingHead::new(0, 0, ring.head.generation().max(1)), slots: Arc::default() }
}

fn slab_of(ring: &Ring) -> (u32, u32) {
    (ring.head.base(), ring.slots.len() as u32)
}

/// The lowest unused backend id, starting from 1.
fn first_free(backends: &BTreeMap<u32, Backend>) -> u32 {
    let used = (1..).zip(backends.keys()).take_while(|(number, id)| number == *id);
    used.last().map_or(1, |(number, _)| number + 1)
}

fn unused_rings(image: &MapImage) -> impl Iterator<Item = u32> {
    let used: BTreeSet<u32> = image.vips.values().map(|value| value.ring).collect();
    image.rings.keys().copied().filter(move |ring| !used.contains(ring))
}

fn is_down(backend: &Backend) -> bool {
    backend.flags & abi::BACKEND_DOWN != 0
}

/// Assigns numbers during one compilation: existing ones to what was there before, free ones to the
/// rest.
pub(crate) struct IdAllocator<'a> {
    before: &'a Indices,
    now: Timestamp,
    /// Backends requested in this compilation; all others keep their ids.
    backends: BTreeMap<BackendKey, u32>,
    nodes: BTreeMap<Be32, u32>,
    backends_used: BTreeSet<u32>,
    rings_used: BTreeSet<u32>,
    nodes_used: BTreeSet<u32>,
    free_slots: FreeList,
    rings: BTreeMap<u32, Ring>,
    members: BTreeMap<u32, Vec<RingMember>>,
    active_since: BTreeMap<BackendKey, Timestamp>,
    /// All numbers below these cursors are in use: during a compilation, none are freed.
    backend_cursor: u32,
    ring_cursor: u32,
    node_cursor: u32,
}

/// A table has no room for this many more entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TableFull {
    pub table: Table,
    pub entries: u32,
}

/// Tables with a limited capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Table {
    Backends,
    Frontends,
    RingSlots,
    Nodes,
    Sources,
    Intentions,
    ExternalIpv6,
}

impl Table {
    pub fn name(self) -> &'static str {
        match self {
            Table::Backends => "backend",
            Table::Frontends => "frontend",
            Table::RingSlots => "ring slot",
            Table::Nodes => "node",
            Table::Sources => "source range",
            Table::Intentions => "intention",
            Table::ExternalIpv6 => "outside address",
        }
    }

    pub fn capacity(self) -> u32 {
        match self {
            Table::Backends => abi::maps::BACKENDS_MAX,
            Table::Frontends => abi::maps::RING_HEADS_MAX.min(abi::maps::VIPS_MAX),
            Table::RingSlots => abi::maps::RING_SLOTS_MAX,
            Table::Nodes => abi::maps::NODES_MAX,
            Table::Sources => abi::maps::SOURCES_MAX,
            Table::Intentions => abi::maps::INTENTIONS_MAX,
            Table::ExternalIpv6 => abi::maps::EXTERNAL_BACKENDS_MAX,
        }
    }

    pub fn full(self, entries: u32) -> TableFull {
        TableFull { table: self, entries }
    }
}

/// The number of a ring.
pub(crate) struct AssignedRing {
    pub index: u32,
    /// Whether it keeps its old content, because there was no room for the new one beside it.
    pub is_stale: bool,
}

impl<'a> IdAllocator<'a> {
    pub fn new(before: &'a Indices, now: Timestamp) -> Self {
        let mut free_slots = before.free_slots.clone();
        for (base, (length, _)) in
            before.retired.slabs.iter().filter(|(_, (_, since))| !in_grace_period(Some(since), now, READER_GRACE))
        {
            free_slots.free(*base, *length);
        }
        Self {
            before,
            now,
            backends: BTreeMap::new(),
            nodes: BTreeMap::new(),
            free_slots,
            backends_used: BTreeSet::new(),
            rings_used: BTreeSet::new(),
            nodes_used: BTreeSet::new(),
            rings: BTreeMap::new(),
            members: BTreeMap::new(),
            active_since: BTreeMap::new(),
            backend_cursor: before.backends_from.max(1),
            ring_cursor: before.rings_from.max(1),
            node_cursor: 1,
        }
    }

    pub fn backend(&mut self, key: BackendKey) -> Result<u32, TableFull> {
        let taken = |id: u32| self.before.image.backends.contains_key(&id);
        let id = match self.id_of(&key) {
            Some(id) => id,
            None => next_free(&mut self.backend_cursor, Table::Backends, taken)?,
        };
        self.backends.insert(key, id);
        self.backends_used.insert(id);
        Ok(id)
    }

    fn id_of(&self, key: &BackendKey) -> Option<u32> {
        self.backends.get(key).or_else(|| self.before.by_key.get(key)).copied()
    }

    /// How long a backend has received new flows; `None` if that is not remembered.
    pub fn track_active_time(&mut self, key: BackendKey) -> Option<Duration> {
        let was_active = |id: &u32| {
            let present = self.before.image.backends.get(id);
            present.is_some_and(|backend| backend.flags & (abi::BACKEND_DOWN | abi::BACKEND_DRAINING) == 0)
        };
        let since = match self.before.active_since.get(&key) {
            Some(since) => *since,
            None if self.id_of(&key).as_ref().is_some_and(was_active) => return None,
            None => self.now,
        };
        self.active_since.insert(key, since);
        Some(self.now.since(since))
    }

    /// Notes how long a backend has received new flows that [`Self::track_active_time`] does not remember.
    pub fn resume(&mut self, key: BackendKey, age: Duration) {
        let age = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
        self.active_since.insert(key, Timestamp(self.now.0.saturating_sub(age)));
    }

    /// How many slots of a frontend's present ring each backend has, if an earlier agent filled it; otherwise none. Only
    /// slots of such a ring tell more than what is remembered.
    pub fn slots_of<'i>(&self, dialled: &VipKey, ids: impl Iterator<Item = &'i u32>) -> Vec<usize> {
        let image = &self.before.image;
        let adopted = image.vips.get(dialled).filter(|vip| !self.before.members.contains_key(&vip.ring));
        let ring = adopted.and_then(|vip| image.rings.get(&vip.ring));
        let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
        ring.iter().flat_map(|ring| ring.slots.iter()).for_each(|id| *counts.entry(*id).or_default() += 1);
        ids.map(|id| counts.get(id).copied().unwrap_or(0)).collect()
    }

    /// As [`Self::track_active_time`], for a backend that this compilation has asked it about.
    pub fn active_time(&self, key: BackendKey) -> Option<Duration> {
        self.active_since.get(&key).map(|since| self.now.since(*since))
    }

    pub fn node(&mut self, addr: Be32) -> Result<u32, TableFull> {
        let (before, now) = (self.before, self.now);
        let taken = |index: u32| {
            before.image.nodes.contains_key(&index)
                || in_grace_period(before.retired.nodes.get(&index), now, READER_GRACE)
        };
        let index = match self.nodes.get(&addr).or_else(|| before.image.node_by_addr.get(&addr)) {
            Some(index) if *index != abi::NODE_SELF => *index,
            _ => next_free(&mut self.node_cursor, Table::Nodes, taken)?,
        };
        self.nodes.insert(addr, index);
        self.nodes_used.insert(index);
        Ok(index)
    }

    /// Assigns a ring to a frontend; both have the same number. If there is no room for new content, an
    /// existing ring keeps the old one.
    pub fn ring(&mut self, key: &VipKey, members: Vec<RingMember>) -> Result<AssignedRing, TableFull> {
        let index = self.ring_index(key)?;
        let present = self.before.image.rings.get(&index).filter(|_| self.before.image.vips.contains_key(key));
        let (ring, is_stale) = match present {
            Some(ring) if self.before.members.get(&index) == Some(&members) => (ring.clone(), false),
            Some(ring) => match self.fill_ring(Some(ring), &members) {
                Ok(filled) => (filled, false),
                Err(_) => (ring.clone(), true),
            },
            None => (self.fill_ring(self.before.image.rings.get(&index), &members)?, false),
        };
        self.rings_used.insert(index);
        self.rings.insert(index, ring);
        let members = if is_stale { self.before.members.get(&index).cloned() } else { Some(members) };
        self.members.extend(members.map(|members| (index, members)));
        Ok(AssignedRing { index, is_stale })
    }

    fn ring_index(&mut self, key: &VipKey) -> Result<u32, TableFull> {
        let (before, now) = (self.before, self.now);
        let taken = |ring: u32| {
            let live = before.image.rings.contains_key(&ring) && !before.retired.rings.contains_key(&ring);
            live || in_grace_period(before.retired.rings.get(&ring), now, FLOW_GRACE)
        };
        match before.image.vips.get(key) {
            Some(value) if !self.rings_used.contains(&value.ring) => Ok(value.ring),
            _ => next_free(&mut self.ring_cursor, Table::Frontends, taken),
        }
    }

    /// Returns the present ring if it is correct, else a new one in a slab of its own.
    fn fill_ring(&mut self, present: Option<&Ring>, members: &[RingMember]) -> Result<Ring, TableFull> {
        let generation = present.map_or(0, |ring| ring.head.generation());
        let next = generation.wrapping_add(1) & 0x00ff_ffff;
        let class = abi::slab_class_for(members.iter().filter(|member| member.member.weight > 0).count() as u32);
        let slots = slots(members, class);
        if let Some(ring) = present.filter(|ring| *ring.slots == *slots && ring.head.class() == class) {
            return Ok(ring.clone());
        }
        let base = self.allocate_slab(slots.len() as u32)?;
        Ok(Ring { head: RingHead::new(base, class, next.max(1)), slots })
    }

    /// Allocates the first range that is long enough.
    fn allocate_slab(&mut self, length: u32) -> Result<u32, TableFull> {
        if length == 0 {
            return Ok(0);
        }
        self.free_slots.allocate(length).ok_or(Table::RingSlots.full(length))
    }

    /// The result of a partial compilation.
    pub fn finish_partial(self, image: MapImage) -> PartialCompilation {
        let Self { rings, members, active_since, free_slots, now, .. } = self;
        let (backends_from, rings_from) = (self.backend_cursor, self.ring_cursor);
        PartialCompilation {
            image: MapImage { rings, ..image },
            members,
            active_since,
            backends_from,
            rings_from,
            free_slots,
            now,
        }
    }

    /// Adds entries in their grace period to the image, and returns the assignments for the next
    /// compilation.
    pub fn finish(self, mut image: MapImage, intentions: Intentions) -> Indices {
        let mut retired = Retired::default();
        self.retire_backends(&mut image, &mut retired);
        self.retire_nodes(&mut retired);
        self.retire_slabs(&mut retired);
        let tombstones = self.retire_rings(&mut retired);
        image.rings = self.rings;
        image.rings.extend(tombstones);
        let (by_key, backends_from) = (by_key(&image), first_free(&image.backends));
        let (members, active_since, free_slots) = (self.members, self.active_since, self.free_slots);
        Indices { image, members, active_since, by_key, backends_from, rings_from: 1, free_slots, retired, intentions }
    }

    fn retire_backends(&self, image: &mut MapImage, retired: &mut Retired) {
        for (id, backend) in self.before.image.backends.iter().filter(|(id, _)| !self.backends_used.contains(id)) {
            let since = *self.before.retired.backends.get(id).unwrap_or(&self.now);
            if in_grace_period(Some(&since), self.now, FLOW_GRACE) {
                retired.backends.insert(*id, since);
                image.backends.insert(*id, Backend { flags: backend.flags | abi::BACKEND_DOWN, ..*backend });
            }
        }
    }

    fn retire_nodes(&self, retired: &mut Retired) {
        let removed = self.before.image.nodes.keys().filter(|index| !self.nodes_used.contains(index));
        retired.nodes.extend(removed.map(|index| (*index, self.now)));
        let still =
            self.before.retired.nodes.iter().filter(|(_, since)| in_grace_period(Some(since), self.now, READER_GRACE));
        retired.nodes.extend(still.filter(|(index, _)| !self.nodes_used.contains(index)));
    }

    fn retire_slabs(&self, retired: &mut Retired) {
        let still = self
            .before
            .retired
            .slabs
            .iter()
            .filter(|(_, (_, since))| in_grace_period(Some(since), self.now, READER_GRACE));
        retired.slabs.extend(still.map(|(base, rest)| (*base, *rest)));
        for (index, ring) in self.before.image.rings.iter().filter(|(_, ring)| !ring.slots.is_empty()) {
            if self.rings.get(index).is_none_or(|now| now.head != ring.head) {
                let (base, length) = slab_of(ring);
                retired.slabs.insert(base, (length, self.now));
            }
        }
    }

    fn retire_rings(&self, retired: &mut Retired) -> BTreeMap<u32, Ring> {
        let removed = self.before.image.rings.iter().filter(|(index, _)| !self.rings_used.contains(index));
        removed
            .map(|(index, ring)| {
                retired.rings.insert(*index, *self.before.retired.rings.get(index).unwrap_or(&self.now));
                (*index, tombstone(ring))
            })
            .collect()
    }
}

fn slots(members: &[RingMember], class: u8) -> Arc<[u32]> {
    let weights: Vec<Member> = members.iter().map(|member| member.member).collect();
    maglev::ring(&weights, abi::slab_size(class)).into_iter().map(|slot| members[slot as usize].id).collect()
}

fn in_grace_period(since: Option<&Timestamp>, now: Timestamp, grace: Duration) -> bool {
    since.is_some_and(|since| now.since(*since) < grace)
}

/// Returns the next unused number and advances the cursor past it.
fn next_free(cursor: &mut u32, table: Table, taken: impl Fn(u32) -> bool) -> Result<u32, TableFull> {
    let end = table.capacity();
    let number = (*cursor..end).find(|number| !taken(*number));
    *cursor = number.map_or(end, |number| number + 1);
    number.ok_or(table.full(1))
}

impl BackendKey {
    pub fn of(backend: &Backend) -> Self {
        Self { addr: backend.addr, port: backend.port, proto: backend.proto, service: backend.service }
    }

    /// A key that is the same on all nodes, unlike the backend's id. It does not depend on the protocol, so
    /// that a client with affinity reaches the same instance by TCP and UDP.
    pub fn member_key(&self) -> u64 {
        let mut bytes = [0; 6];
        bytes[..4].copy_from_slice(&self.addr.to_bytes());
        bytes[4..].copy_from_slice(&self.port.to_bytes());
        maglev::member_key(&bytes)
    }
}
