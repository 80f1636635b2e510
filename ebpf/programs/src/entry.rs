//! The entry node's choice of a backend, and its cache of choices from client to backend, shared by all CPUs.
//!
//! Network cards nearly always hand a connection's packets to one CPU. So one CPU writes a flow's place, and
//! others only read the cache line, which holds three more places. **Readers** use a choice if the key was
//! the same before and after reading it. **Writers** claim a place by exchanging its key for [`CacheEntry::BUSY`],
//! write the choice, then the new key. To update a known flow, they exchange the whole word of the choice,
//! which fails if the place has become another flow's. [`order`] has the barriers.

use core::intrinsics::{AtomicOrdering, atomic_cxchg};

use abi::{
    BACKEND_CRITICAL, BACKEND_DOWN, BACKEND_DRAINING, Backend, Be16, Be32, CacheBucket, CacheEntry, CachedBackend,
    PROTO_UDP, Reason, RingHead, Slots, Stamp, TailCallState, VipValue, maps::POLICIES_MAX,
};
use packet::{
    FlowHash, Ipv4, Transport,
    flows::{self, WAYS},
};

use crate::{
    count,
    flow::{Admitted, now},
    maps::{BACKENDS, ENTRY_FLOWS, RING_HEADS, RING_SLOTS},
    order,
};

/// Last index of the cache's buckets, whose number is a power of two. The loader sets it to the map's real
/// size.
#[unsafe(no_mangle)]
static ENTRY_MASK: u32 = 0xffff;

/// How often a write is tried when other CPUs take the place first.
const TURNS: u64 = 4;

/// The backend chosen for a flow.
///
/// A struct whose fields are all set, not an enum: the compiler would copy an enum's unset fields, and the
/// verifier refuses reads of uninitialized memory.
pub struct Choice {
    /// Id of the backend, if there is one.
    pub id: u32,
    /// Why there is no backend: the number of the [`Reason`] plus one. Zero: there is one.
    pub refused: u32,
    pub hash: FlowHash,
    /// Whether this is a new flow, of which no packet was seen before.
    pub opens: bool,
    /// The source port that the backend sees. Known only if the flow table was asked within this unit of time;
    /// otherwise zero.
    pub port: Be16,
    /// Key of the choice in the cache. Its place there is searched again when needed: carried along, each
    /// possible place would be one more state for the verifier.
    key: u64,
}

impl Choice {
    /// Leaves the choice for the next program.
    #[inline(always)]
    pub fn park(&self, parked: &mut TailCallState) {
        parked.backend = self.id;
        parked.opens = self.opens as u32;
        parked.cache_bucket = bucket_of(self.hash, self.key);
        parked.cache_key = self.key;
    }

    /// As [`remember_port`], for a flow that the flow table knew already.
    #[inline(always)]
    pub fn remember_port(&self, admitted: &Admitted) {
        if admitted.confirmed && self.port.is_zero() {
            put_port(bucket_of(self.hash, self.key), self.key, admitted.port);
        }
    }
}

/// Stores the flow's source port in the cache, so that further packets within this unit of time need not ask
/// the flow table. Only for confirmed flows, whose place in the table is safe for longer than that.
#[inline(always)]
pub fn remember_port(parked: &TailCallState) {
    if parked.confirmed != 0 {
        put_port(parked.cache_bucket, parked.cache_key, parked.source_port);
    }
}

#[inline(always)]
fn put_port(bucket: u32, key: u64, port: Be16) {
    if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket)
        && let Some((way, held)) = find(bucket, key)
    {
        replace(way, held, CachedBackend::new(held.backend(), port, held.stamp()));
    }
}

/// Chooses the backend of a flow: the remembered one while it lives, else the ring's. A SYN always starts a
/// new connection, so it ignores the cache. Every new choice is remembered.
#[inline(always)]
pub fn choose(vip: &VipValue, ip: &Ipv4, l4: &Transport) -> Choice {
    let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    let memory = Memory::of(hash, CacheEntry::key_of(ip.src, l4.src_port, vip.frontend));
    memory.choose(l4, || from_ring(vip.ring, hash.slot()).map(|(id, _)| id))
}

/// A flow's entry in the cache. It is in the first of the flow's two buckets, or in the second if the first
/// was full.
pub struct Memory {
    hash: FlowHash,
    key: u64,
    now: u32,
}

/// Result of a lookup as one word: `backend's id (32) | source port (16) | number of a refusal's reason plus
/// one (8)`. Zero: nothing found.
const fn found(id: u32, port: Be16) -> u64 {
    id as u64 | (port.raw() as u64) << 32
}

const fn refused(reason: Reason) -> u64 {
    (reason as u64 + 1) << 48
}

impl Memory {
    #[inline(always)]
    pub fn of(hash: FlowHash, key: u64) -> Self {
        Self { hash, key, now: now() }
    }

    /// The remembered backend while it is valid; otherwise the one that `pick` returns, which is then remembered.
    #[inline(always)]
    pub fn choose(&self, l4: &Transport, pick: impl FnOnce() -> Result<u32, Reason>) -> Choice {
        let known = self.recall(l4);
        if known != 0 {
            return self.choice(known, false);
        }
        let picked = match pick() {
            Ok(id) => found(id, Be16::default()),
            Err(reason) => return self.refuse(reason),
        };
        self.remember(CachedBackend::new(
            picked as u32,
            Be16::default(),
            Stamp::new(self.now, flows::initial_cache_state(l4)),
        ));
        self.choice(picked, l4.is_syn() || !l4.is_tcp())
    }

    #[inline(always)]
    pub fn refuse(&self, reason: Reason) -> Choice {
        self.choice(refused(reason), false)
    }

    #[inline(always)]
    fn choice(&self, word: u64, opens: bool) -> Choice {
        let (id, refused) = (word as u32, (word >> 48) as u32);
        Choice { id, refused, hash: self.hash, opens, port: Be16::from_raw((word >> 32) as u16), key: self.key }
    }

    #[inline(always)]
    fn recall(&self, l4: &Transport) -> u64 {
        if l4.is_syn() {
            return 0;
        }
        let word = self.remembered(l4);
        if word == 0 && l4.is_tcp() {
            count::reason(Reason::EntryMiss);
        }
        word
    }

    /// The flow's backend and source port as [`found`] packs them; zero if the flow is unknown.
    ///
    /// A TCP connection keeps its backend even if that is gone: the delivery then notices and resets it. A UDP
    /// flow moves to another backend at once. Both keep a backend that drains.
    #[inline(always)]
    fn remembered(&self, l4: &Transport) -> u64 {
        let (first, second) = self.hash.buckets(mask());
        let word = match held_in(first, self.key) {
            0 => held_in(second, self.key),
            word => word,
        };
        if word == 0 {
            return 0;
        }
        let held = CachedBackend::from_word(word);
        if !l4.is_tcp() && (flows::is_expired_udp(held.stamp(), self.now) || !serves(held.backend())) {
            return 0;
        }
        let confirmed = Stamp::new(self.now, flows::next_cache_state(held.stamp().state(), l4));
        if held.stamp() == confirmed {
            return found(held.backend(), held.port());
        }
        let port = if held.stamp().seen() == self.now { held.port() } else { Be16::default() };
        if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(self.hash, self.key))
            && let Some((way, held)) = find(bucket, self.key)
        {
            replace(way, held, CachedBackend::new(held.backend(), port, confirmed));
        }
        found(held.backend(), port)
    }

    /// Writes the choice to the flow's own place, if it has one, else to a free one or over the choice to evict.
    /// An older choice in the second bucket may stay: the first bucket is read first.
    #[inline(always)]
    fn remember(&self, held: CachedBackend) {
        let (mut index, second) = self.hash.buckets(mask());
        let mut turn = 0;
        while turn < TURNS {
            let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(index) else { break };
            let keys = keys(bucket);
            match flows::cache_way_for(&keys, &choices(bucket), self.key, self.now) {
                Some(way) if take(bucket, way & 3, keys[way & 3], self.key, held) => return,
                Some(_) => {}
                None if index == second => break,
                None => index = second,
            }
            turn += 1;
        }
        count::reason(Reason::EntryFull);
    }
}

/// Sockets that name the receiver of each datagram have the same memory as the flows of clients outside. In place of a
/// source port, it holds the time from which the socket waits for an answer.
impl Memory {
    /// The entry of a socket's datagrams to one service, by one address family: a backend may accept only that.
    #[inline(always)]
    pub fn of_socket(cookie: u64, vip: &VipValue, is_ipv6: bool) -> Self {
        const IPV6: u16 = 1 << 15;
        const { assert!(POLICIES_MAX <= IPV6 as u32, "no frontend's number has the bit") };
        let frontend = if is_ipv6 { vip.frontend | IPV6 } else { vip.frontend };
        // Cookies count up from one, so the key is that of a client whose address begins with a zero: no flow has it.
        let key = cookie << 16 | frontend as u64;
        let (client, port) = (Be32::new((key >> 32) as u32), Be16::new((key >> 16) as u16));
        Self::of(FlowHash::of(client, port, Be32::default(), Be16::new(frontend)), key)
    }

    /// The id of the backend that got the socket's last datagram, while it serves; otherwise of the one that `pick`
    /// returns. A backend that drains serves while it answers: unconnected sockets are not told when nobody listens any
    /// more.
    #[inline(always)]
    pub fn stay(&self, pick: impl FnOnce() -> Result<u32, Reason>) -> Result<u32, Reason> {
        if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(self.hash, self.key))
            && let Some((way, held)) = find(bucket, self.key)
            && !flows::is_expired_socket(held.stamp(), self.now)
            && serves(held.backend())
            && !(drains(held.backend()) && flows::is_unanswered(held.port(), self.now))
        {
            let stamp = Stamp::new(self.now, flows::next_cache_state(held.stamp().state(), &DATAGRAM));
            if held.stamp() != stamp {
                let since = if held.port().is_zero() { flows::waiting_since(self.now) } else { held.port() };
                replace(way, held, CachedBackend::new(held.backend(), since, stamp));
            }
            return Ok(held.backend());
        }
        let id = pick()?;
        let stamp = Stamp::new(self.now, flows::initial_cache_state(&DATAGRAM));
        self.remember(CachedBackend::new(id, flows::waiting_since(self.now), stamp));
        Ok(id)
    }

    /// Notes that the socket has had an answer.
    #[inline(always)]
    pub fn answered(&self) {
        if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(self.hash, self.key))
            && let Some((way, held)) = find(bucket, self.key)
            && !held.port().is_zero()
        {
            replace(way, held, CachedBackend::new(held.backend(), Be16::default(), held.stamp()));
        }
    }
}

const DATAGRAM: Transport = Transport { src_port: Be16::new(0), dst_port: Be16::new(0), proto: PROTO_UDP, flags: 0 };

/// Writes a place if it still has the key `was` and no other CPU is writing it.
#[inline(always)]
fn take(bucket: *mut CacheBucket, way: usize, was: u64, key: u64, held: CachedBackend) -> bool {
    // SAFETY: the pointer comes from a checked lookup; `way` is one of four, and told to the verifier.
    let way = unsafe { &raw mut (*bucket).ways[way & 3] };
    // SAFETY: as above.
    let (key_place, held_place) = unsafe { (&raw mut (*way).key, &raw mut (*way).value) };
    if was == CacheEntry::BUSY || !exchange(key_place, was, CacheEntry::BUSY) {
        return false;
    }
    // SAFETY: as above; nobody else writes a place that is busy.
    unsafe {
        held_place.write_volatile(held.word());
        order::before_publish();
        key_place.write_volatile(key);
    }
    true
}

/// What the first of the flow's two buckets says of it. Nearly all remembered flows are there.
#[inline(always)]
pub fn first(hash: FlowHash, key: u64) -> Option<CachedBackend> {
    let word = held_in(hash.buckets(mask()).0, key);
    (word != 0).then_some(CachedBackend::from_word(word))
}

/// The bucket that holds the flow's choice; the second one if neither does.
#[inline(always)]
fn bucket_of(hash: FlowHash, key: u64) -> u32 {
    let (first, second) = hash.buckets(mask());
    let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(first) else { return first };
    if flows::contains_key(&keys(bucket), key) { first } else { second }
}

/// The backend of a flow: the remembered one, else the ring's. For packets that are not part of the flow
/// themselves, such as ICMP errors; nothing is written.
#[inline(always)]
pub fn recall(
    vip: &VipValue,
    place: FlowHash,
    key: u64,
    slot: impl FnOnce() -> u32,
) -> Result<&'static Backend, Reason> {
    match backend_of(place, key) {
        Some(backend) if is_gone(backend) => Err(Reason::BackendDown),
        Some(backend) => Ok(backend),
        None => from_ring(vip.ring, slot()).map(|(_, backend)| backend),
    }
}

/// The remembered backend of a flow, if any.
#[inline(always)]
pub fn backend_of(place: FlowHash, key: u64) -> Option<&'static Backend> {
    let held = ENTRY_FLOWS.get_ptr_mut(bucket_of(place, key)).and_then(|bucket| find(bucket, key));
    held.and_then(|(_, held)| BACKENDS.get(held.backend()))
}

/// Makes a UDP flow choose a backend anew with its next packet, after its backend answered "port
/// unreachable". The agent learns only later that a backend has stopped.
#[inline(always)]
pub fn forget(place: FlowHash, key: u64) {
    if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(place, key))
        && let Some((way, held)) = find(bucket, key)
    {
        replace(way, held, CachedBackend::new(held.backend(), Be16::default(), flows::expired_stamp(now())));
    }
}

/// The backend in the ring's slot for this hash, unless it is down.
#[inline(always)]
pub fn from_ring(ring: u32, hash: u32) -> Result<(u32, &'static Backend), Reason> {
    let head = RING_HEADS.get_ptr(ring).ok_or(Reason::RingCorrupt)?;
    // SAFETY: a checked lookup; user space flips the word with one aligned store, so it is read once, whole.
    let head = RingHead::from_word(unsafe { head.read_volatile() });
    if head.size() == 0 {
        return Err(Reason::NoBackend);
    }
    let (pair, which) = Slots::position(head.slot(hash));
    let id = RING_SLOTS.get(pair).ok_or(Reason::RingCorrupt)?.ids[which & 1];
    let backend = BACKENDS.get(id).ok_or(Reason::RingCorrupt)?;
    if backend.addr.is_zero() {
        return Err(Reason::RingCorrupt);
    }
    if backend.flags & BACKEND_DOWN != 0 {
        return Err(Reason::BackendDown);
    }
    Ok((id, backend))
}

#[inline(always)]
fn mask() -> u32 {
    // SAFETY: a static of this object, read as the loader left it.
    unsafe { core::ptr::read_volatile(&raw const ENTRY_MASK) }
}

/// The choice of this flow in a bucket, as a [`CachedBackend`]'s word, which is never zero. Zero: none. The key is
/// compared before and after the read.
#[inline(always)]
fn held_in(bucket: u32, key: u64) -> u64 {
    let Some(bucket) = ENTRY_FLOWS.get_ptr(bucket) else { return 0 };
    let mut i = WAYS;
    while i > 0 {
        i -= 1; // from the end, as the last place is filled first
        // SAFETY: the pointer comes from a checked lookup, and `i` is a place of the bucket; words are read whole.
        unsafe {
            let way = &raw const (*bucket).ways[i];
            if (&raw const (*way).key).read_volatile() == key {
                order::between_loads();
                let held = (&raw const (*way).value).read_volatile();
                order::between_loads();
                if (&raw const (*way).key).read_volatile() == key {
                    return held;
                }
            }
        }
    }
    0
}

/// A flow's choice, and a pointer to it.
#[inline(always)]
fn find(bucket: *mut CacheBucket, key: u64) -> Option<(*mut u64, CachedBackend)> {
    let mut i = 0;
    while i < WAYS {
        // SAFETY: the pointer comes from a checked lookup, and `i` is a place of the bucket; words are read whole.
        unsafe {
            let way = &raw mut (*bucket).ways[i];
            if (&raw const (*way).key).read_volatile() == key {
                order::between_loads();
                let held = (&raw const (*way).value).read_volatile();
                order::between_loads();
                if (&raw const (*way).key).read_volatile() == key {
                    return Some((&raw mut (*way).value, CachedBackend::from_word(held)));
                }
            }
        }
        i += 1;
    }
    None
}

/// Updates a choice. If another CPU was faster, nothing happens: what it wrote is just as recent.
#[inline(always)]
fn replace(way: *mut u64, held: CachedBackend, new: CachedBackend) {
    exchange(way, held.word(), new.word());
}

#[inline(always)]
fn exchange(place: *mut u64, old: u64, new: u64) -> bool {
    // SAFETY: an aligned word of a bucket that came from a checked lookup.
    unsafe { atomic_cxchg::<u64, { AtomicOrdering::SeqCst }, { AtomicOrdering::SeqCst }>(place, old, new).1 }
}

/// The keys of a bucket. Another CPU may be writing one of them; the exchange of the key detects that later.
#[inline(always)]
fn keys(bucket: *mut CacheBucket) -> [u64; WAYS] {
    let mut keys = [0; WAYS];
    let mut i = 0;
    while i < WAYS {
        // SAFETY: as in `find`.
        keys[i] = unsafe { (&raw const (*bucket).ways[i].key).read_volatile() };
        i += 1;
    }
    keys
}

#[inline(always)]
fn choices(bucket: *mut CacheBucket) -> [CachedBackend; WAYS] {
    let mut choices = [CachedBackend::default(); WAYS];
    let mut i = 0;
    while i < WAYS {
        // SAFETY: as in `find`.
        choices[i] = CachedBackend::from_word(unsafe { (&raw const (*bucket).ways[i].value).read_volatile() });
        i += 1;
    }
    choices
}

#[inline(always)]
fn serves(id: u32) -> bool {
    BACKENDS.get(id).is_some_and(|backend| !is_gone(backend) && backend.flags & BACKEND_CRITICAL == 0)
}

#[inline(always)]
fn drains(id: u32) -> bool {
    BACKENDS.get(id).is_some_and(|backend| backend.flags & BACKEND_DRAINING != 0)
}

#[inline(always)]
pub fn is_gone(backend: &Backend) -> bool {
    backend.addr.is_zero() || backend.flags & BACKEND_DOWN != 0
}
