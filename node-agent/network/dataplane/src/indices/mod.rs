//! Allocates ids for frontends, rings, backends and nodes in the kernel's maps, and places the slabs
//! of rings.
//!
//! Ids are stable, because flows refer to them, and a freed id is reused only after a grace
//! period. All assignments can be read back from a [`MapImage`], so that a restarted agent continues
//! with the existing maps: there a backend in its grace period is marked as down, and such a ring is a
//! head without slots.

mod allocator;
pub(crate) mod free_list;
mod readback;

pub(crate) use allocator::{AssignedRing, IdAllocator, Table, TableFull};
pub use readback::{
    external_instances_at_kernel_ports, has_host_instance_at_kernel_port, has_kernel_ports, host_ports, instance_ports,
    ipv6_prefix, is_frontend, kernel_ports, own_blocks, ports_at_own_address, remote_blocks, serves,
};

use crate::image::{MapDelta, MapImage, Ring, Write, diff};
use crate::indices::free_list::FreeList;
use crate::intentions::Intentions;
use crate::maglev::{self, Member};
use crate::tags::Proto;
use abi::{Backend, Be16, Be32, RingHead};
use model::Timestamp;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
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
    /// All ring ids below this are in use until the next sweep.
    rings_from: u32,
    /// Free ranges between the slabs of rings, including replaced ones in their grace period.
    free_slots: FreeList,
    retired: Retired,
    pub(crate) intentions: Intentions,
}

/// When each id or slab was freed; all are in their grace period.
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
        self.backends_from = backends_from;
        self.rings_from = rings_from;
        self.free_slots = free_slots;

        // Retire before the comparison, so that a removed backend is written as down instead of being cleared.
        self.retire(old, &mut new, now);
        let delta = diff(old, &new);

        // Replace what is remembered about the old entries, and then the entries themselves.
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
        // Forget what has passed its grace period. `IdAllocator::new` has put those slabs back on the free list.
        self.retired.slabs.retain(|_, (_, since)| in_grace_period(Some(since), now, READER_GRACE));
        self.retired.nodes.retain(|_, since| in_grace_period(Some(since), now, READER_GRACE));

        // An id that is in use again is no longer retired.
        for id in new.backends.keys() {
            self.retired.backends.remove(id);
        }
        for ring in new.rings.keys() {
            self.retired.rings.remove(ring);
        }
        for node in new.nodes.keys() {
            self.retired.nodes.remove(node);
        }

        // A removed backend stays as down, and a removed ring as a tombstone, because flows still refer to their ids.
        for (id, backend) in &old.backends {
            if let Entry::Vacant(entry) = new.backends.entry(*id) {
                self.retired.backends.insert(*id, now);
                entry.insert(Backend { flags: backend.flags | abi::BACKEND_DOWN, ..*backend });
            }
        }
        for (index, ring) in &old.rings {
            let kept = match new.rings.entry(*index) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    self.retired.rings.insert(*index, now);
                    entry.insert(tombstone(ring))
                }
            };
            // A packet in progress may still read the slab of a ring that was replaced or removed.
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

        // Rings may have passed their grace period too, so the next search for a free id starts at the beginning.
        self.rings_from = 1;
        MapDelta { writes: over.into_iter().map(|id| Write::SetBackend(id, Backend::default())).collect() }
    }

    /// Whether retired slabs have passed their grace period, so that the next compilation may fit rings that the last
    /// one did not.
    pub(crate) fn has_freed_slots(&self, now: Timestamp) -> bool {
        self.retired.slabs.values().any(|(_, since)| !in_grace_period(Some(since), now, READER_GRACE))
    }

    /// Restores the assignments from existing maps. All grace periods restart.
    pub fn adopt(mut image: MapImage, now: Timestamp) -> Self {
        // After some upgrades, rings have to be filled again. Their ids stay reserved, because flows refer to them.
        for frontend in image.vips.values().filter(|vip| vip.flags & abi::VIP_ECHO == 0) {
            image.rings.entry(frontend.ring).or_insert_with(|| tombstone(&Ring::default()));
        }

        let retired = Retired {
            rings: unused_rings(&image).map(|ring| (ring, now)).collect(),
            backends: image.backends.iter().filter(|(_, backend)| is_down(backend)).map(|(id, _)| (*id, now)).collect(),
            ..Retired::default()
        };
        let slabs = image.rings.values().filter(|ring| !ring.slots.is_empty()).map(slab_of).collect();
        let by_key = by_key(&image);
        let backends_from = first_free(&image.backends);
        let intentions = Intentions::adopt(&image.workloads, &image.intentions);
        let free_slots = FreeList::between(&slabs);
        Self { image, by_key, backends_from, free_slots, retired, intentions, ..Self::default() }
    }

    /// Whether a backend other than these has the address.
    pub(crate) fn has_others_at(&self, addr: Be32, these: &BTreeMap<u32, Backend>) -> bool {
        let key = |port, proto, service| BackendKey { addr, port, proto, service };
        let all = key(Be16::new(0), 0, 0)..=key(Be16::new(u16::MAX), u8::MAX, u32::MAX);
        let mut ids = self.by_key.range(all).map(|(_, id)| id).filter(|id| !these.contains_key(id));
        ids.any(|id| self.image.backends.get(id).is_some_and(|backend| !is_down(backend)))
    }

    /// Ids of all services' backends at an address: of those that serve, and of those that are gone but keep their ids
    /// for a while.
    pub fn backends_at(&self, (proto, address): (Proto, SocketAddrV4)) -> (Vec<u32>, Vec<u32>) {
        let addr = (*address.ip()).into();
        let port = Be16::new(address.port());
        let proto = proto.number();
        let key = |service| BackendKey { addr, port, proto, service };
        let ids = self.by_key.range(key(0)..=key(u32::MAX)).map(|(_, id)| *id);
        ids.partition(|id| self.image.backends.get(id).is_some_and(|backend| !is_down(backend)))
    }

    /// The map content after the last compilation.
    pub fn image(&self) -> &MapImage {
        &self.image
    }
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

/// The lowest unused id, starting from 1.
fn first_free<T>(entries: &BTreeMap<u32, T>) -> u32 {
    // Usually there is no gap, and the last id shows that.
    let count = entries.len() as u32;
    if entries.keys().next() == Some(&1) && entries.keys().next_back() == Some(&count) {
        return count + 1;
    }
    let used = (1..).zip(entries.keys()).take_while(|(number, id)| number == *id);
    used.last().map_or(1, |(number, _)| number + 1)
}

fn unused_rings(image: &MapImage) -> impl Iterator<Item = u32> {
    let used: BTreeSet<u32> = image.vips.values().map(|value| value.ring).collect();
    image.rings.keys().copied().filter(move |ring| !used.contains(ring))
}

fn is_down(backend: &Backend) -> bool {
    backend.flags & abi::BACKEND_DOWN != 0
}

fn in_grace_period(since: Option<&Timestamp>, now: Timestamp, grace: Duration) -> bool {
    since.is_some_and(|since| now.since(*since) < grace)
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
