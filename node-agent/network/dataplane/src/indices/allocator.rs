//! Allocates ids and ring slabs during one compilation.

use super::{
    BackendKey, FLOW_GRACE, Indices, PartialCompilation, READER_GRACE, Retired, RingMember, by_key, first_free,
    in_grace_period, slab_of, tombstone,
};
use crate::image::{MapImage, Ring};
use crate::indices::free_list::FreeList;
use crate::intentions::Intentions;
use crate::maglev::{self, Member};
use abi::{Backend, Be32, RingHead, VipKey};
use model::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Allocates ids during one compilation: existing entries keep theirs, new ones get free ids.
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
    /// All ids below these cursors are in use: during a compilation, none are freed.
    backend_cursor: u32,
    ring_cursor: u32,
    node_cursor: u32,
}

/// A table lacks capacity for this many more entries.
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
            Table::ExternalIpv6 => "external address",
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

/// The id of a ring.
pub(crate) struct AssignedRing {
    pub index: u32,
    /// Whether it keeps its old content, because the new content did not fit beside it.
    pub is_stale: bool,
}

impl<'a> IdAllocator<'a> {
    pub fn new(before: &'a Indices, now: Timestamp) -> Self {
        // Slabs that no packet reads any more can be allocated again.
        let mut free_slots = before.free_slots.clone();
        for (base, (length, since)) in &before.retired.slabs {
            if !in_grace_period(Some(since), now, READER_GRACE) {
                free_slots.free(*base, *length);
            }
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

    /// The number of slots that each backend has in a frontend's current ring, if an earlier agent filled it; otherwise
    /// 0. Only such a ring has information that this agent lacks.
    pub fn slots_of<'i>(&self, frontend_key: &VipKey, ids: impl Iterator<Item = &'i u32>) -> Vec<usize> {
        let image = &self.before.image;
        let adopted = image.vips.get(frontend_key).filter(|vip| !self.before.members.contains_key(&vip.ring));
        let ring = adopted.and_then(|vip| image.rings.get(&vip.ring));
        let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
        if let Some(ring) = ring {
            for id in ring.slots.iter() {
                *counts.entry(*id).or_default() += 1;
            }
        }
        ids.map(|id| counts.get(id).copied().unwrap_or(0)).collect()
    }

    /// As [`Self::track_active_time`], for a backend that this compilation has asked it about.
    pub fn active_time(&self, key: BackendKey) -> Option<Duration> {
        self.active_since.get(&key).map(|since| self.now.since(*since))
    }

    pub fn node(&mut self, addr: Be32) -> Result<u32, TableFull> {
        let before = self.before;
        let now = self.now;
        let taken = |index: u32| {
            before.image.nodes.contains_key(&index)
                || in_grace_period(before.retired.nodes.get(&index), now, READER_GRACE)
        };
        let index = match self.nodes.get(&addr).or_else(|| before.image.node_by_addr.get(&addr)) {
            Some(index) if *index != abi::NODE_SELF => *index,
            _ => {
                // The search for the first gap waits until a node needs a new index.
                if self.node_cursor == 1 {
                    self.node_cursor = first_free(&before.image.nodes);
                }
                next_free(&mut self.node_cursor, Table::Nodes, taken)?
            }
        };
        self.nodes.insert(addr, index);
        self.nodes_used.insert(index);
        Ok(index)
    }

    /// Assigns a ring to a frontend; both have the same id. If the new content does not fit, an existing ring keeps the
    /// old one.
    pub fn ring(&mut self, key: &VipKey, members: Vec<RingMember>) -> Result<AssignedRing, TableFull> {
        let index = self.ring_index(key)?;

        // Compute the ring only if its members have changed. A new frontend continues the generation of the
        // tombstone whose id it takes.
        let present = self.before.image.rings.get(&index).filter(|_| self.before.image.vips.contains_key(key));
        let (ring, is_stale) = match present {
            Some(ring) if self.before.members.get(&index) == Some(&members) => (ring.clone(), false),
            Some(ring) => match self.fill_ring(Some(ring), &members) {
                Ok(filled) => (filled, false),
                Err(_) => (ring.clone(), true),
            },
            None => (self.fill_ring(self.before.image.rings.get(&index), &members)?, false),
        };

        // A stale ring is remembered with its old members, so that the next compilation tries the new ones again.
        self.rings_used.insert(index);
        self.rings.insert(index, ring);
        let members = if is_stale { self.before.members.get(&index).cloned() } else { Some(members) };
        if let Some(members) = members {
            self.members.insert(index, members);
        }
        Ok(AssignedRing { index, is_stale })
    }

    fn ring_index(&mut self, key: &VipKey) -> Result<u32, TableFull> {
        let before = self.before;
        let now = self.now;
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
        let class = abi::slab_class_for(members.iter().filter(|member| member.member.weight > 0).count() as u32);
        let slots = slots(members, class);
        if let Some(ring) = present.filter(|ring| *ring.slots == *slots && ring.head.class() == class) {
            return Ok(ring.clone());
        }

        // A head has 24 bits for the generation, which skips zero when it wraps around.
        let generation = present.map_or(0, |ring| ring.head.generation());
        let next = generation.wrapping_add(1) & 0x00ff_ffff;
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
        let backends_from = self.backend_cursor;
        let rings_from = self.ring_cursor;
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

        let by_key = by_key(&image);
        let backends_from = first_free(&image.backends);
        let members = self.members;
        let active_since = self.active_since;
        let free_slots = self.free_slots;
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

        // Nodes that were retired earlier keep their time.
        for (index, since) in &self.before.retired.nodes {
            if in_grace_period(Some(since), self.now, READER_GRACE) && !self.nodes_used.contains(index) {
                retired.nodes.insert(*index, *since);
            }
        }
    }

    fn retire_slabs(&self, retired: &mut Retired) {
        for (base, (length, since)) in &self.before.retired.slabs {
            if in_grace_period(Some(since), self.now, READER_GRACE) {
                retired.slabs.insert(*base, (*length, *since));
            }
        }

        // Add the slabs of the rings that this compilation has replaced or removed.
        for (index, ring) in self.before.image.rings.iter().filter(|(_, ring)| !ring.slots.is_empty()) {
            if self.rings.get(index).is_none_or(|new| new.head != ring.head) {
                let (base, length) = slab_of(ring);
                retired.slabs.insert(base, (length, self.now));
            }
        }
    }

    fn retire_rings(&self, retired: &mut Retired) -> BTreeMap<u32, Ring> {
        let mut tombstones = BTreeMap::new();
        for (index, ring) in self.before.image.rings.iter().filter(|(index, _)| !self.rings_used.contains(index)) {
            let since = *self.before.retired.rings.get(index).unwrap_or(&self.now);
            retired.rings.insert(*index, since);
            tombstones.insert(*index, tombstone(ring));
        }
        tombstones
    }
}

fn slots(members: &[RingMember], class: u8) -> Arc<[u32]> {
    let weights: Vec<Member> = members.iter().map(|member| member.member).collect();
    maglev::ring(&weights, abi::slab_size(class)).into_iter().map(|slot| members[slot as usize].id).collect()
}

/// Returns the next unused id and advances the cursor past it.
fn next_free(cursor: &mut u32, table: Table, taken: impl Fn(u32) -> bool) -> Result<u32, TableFull> {
    let end = table.capacity();
    let number = (*cursor..end).find(|number| !taken(*number));
    *cursor = number.map_or(end, |number| number + 1);
    number.ok_or(table.full(1))
}
