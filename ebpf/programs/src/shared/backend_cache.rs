//! Backend selection on the entry node, and the backend cache that keeps flows with their backend. The cache is shared
//! by all CPUs.
//!
//! NICs nearly always steer a connection's packets to one CPU. So one CPU writes a flow's slot, and others only read
//! the cache line, which holds three more slots. **Readers** use a value if the key was the same before and after
//! reading it. **Writers** claim a slot by exchanging its key for [`CacheEntry::BUSY`], write the value, then the new
//! key. To update a known flow, they compare-and-exchange the whole value, which fails if the slot now belongs to
//! another flow. [`barrier`] has the barriers.

use crate::shared::{
    barrier,
    flow_table::{self, Admitted, Client, now},
    lookup,
    maps::{BACKENDS, ENTRY_FLOWS, RING_HEADS, RING_SLOTS},
    metrics,
};
use abi::{
    BACKEND_CRITICAL, BACKEND_DOWN, BACKEND_DRAINING, Backend, Be16, CacheBucket, CacheEntry, CachedBackend, NODE_SELF,
    PROTO_UDP, Reason, RingHead, Slots, Stamp, TailCallState, Uplink, VipKey, VipValue, maps::POLICIES_MAX,
};
use core::intrinsics::{AtomicOrdering, atomic_cxchg};
use packet::{
    FlowHash, Ipv4, Transport,
    flows::{self, WAYS},
    icmp::Quoted,
    ipv6::{self, Digest},
};

/// Last index of the cache's buckets, whose number is a power of two. The loader sets it to the map's real
/// size.
#[unsafe(no_mangle)]
static ENTRY_MASK: u32 = 0xffff;

/// How often a write is attempted when other CPUs take the slot first.
const WRITE_ATTEMPTS: u64 = 4;

/// The backend chosen for a flow.
///
/// A struct whose fields are all set, not an enum: the compiler would copy an enum's unset fields, and the verifier
/// rejects reads of uninitialized memory.
pub struct Choice {
    /// Id of the backend, if there is one.
    pub id: u32,
    /// Why there is no backend: the number of the [`Reason`] plus one. Zero: there is one.
    pub error: u32,
    pub hash: FlowHash,
    /// Whether this is a new flow, of which no packet was seen before.
    pub opens: bool,
    /// The source port that the backend sees. Known only if the flow table was consulted within this time unit;
    /// otherwise zero.
    pub port: Be16,
    /// Key of the flow in the cache. Its slot is searched again when needed: if it were carried along, each possible
    /// slot would be another state for the verifier.
    key: u64,
}

impl Choice {
    /// Stores the choice in the tail call state.
    #[inline(always)]
    pub fn store(&self, state: &mut TailCallState) {
        state.backend = self.id;
        state.opens = self.opens as u32;
        state.cache_bucket = bucket_of(self.hash, self.key);
        state.cache_key = self.key;
    }

    /// As [`cache_port`], for a flow that the flow table knew already.
    #[inline(always)]
    pub fn cache_port(&self, admitted: &Admitted) {
        if admitted.confirmed && self.port.is_zero() {
            put_port(bucket_of(self.hash, self.key), self.key, admitted.port);
        }
    }
}

/// Stores the flow's source port in the cache, so that further packets within this time unit skip the flow table. Only
/// for confirmed flows, which cannot be evicted that soon.
#[inline(always)]
pub fn cache_port(state: &TailCallState) {
    if state.confirmed != 0 {
        put_port(state.cache_bucket, state.cache_key, state.source_port);
    }
}

#[inline(always)]
fn put_port(bucket: u32, key: u64, port: Be16) {
    if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket)
        && let Some((way, cached)) = find(bucket, key)
    {
        replace(way, cached, CachedBackend::new(cached.backend(), port, cached.stamp()));
    }
}

/// Selects the backend of a flow: the cached one while it exists, else the ring's. A SYN always starts a new
/// connection, so it ignores the cache. Every new choice is cached.
#[inline(always)]
pub fn select(vip: &VipValue, ip: &Ipv4, l4: &Transport) -> Choice {
    let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    let memory = CacheHandle::of(hash, CacheEntry::key_of(ip.src, l4.src_port, vip.frontend));
    memory.select(
        l4,
        #[inline(always)]
        || {
            // A new flow misses the CPU's cache in every table. These loads make it wait for all of them at once.
            memory.prefetch();
            let (id, backend) = from_ring(vip.ring, hash.slot())?;
            if backend.node == NODE_SELF {
                let key = ip.src.key(l4.src_port, backend.addr, backend.port_for(l4.dst_port), l4.proto);
                flow_table::prefetch(&key, hash);
            }
            Ok(id)
        },
    )
}

/// A handle to a flow's entry in the cache. The entry is in the first of the flow's two buckets, or in the second if
/// the first was full.
pub struct CacheHandle {
    hash: FlowHash,
    key: u64,
    now: u32,
}

/// Result of a lookup as one word: `backend id (32) | source port (16) | failure reason plus one (8)`. Zero: not found.
const fn found(id: u32, port: Be16) -> u64 {
    id as u64 | (port.raw() as u64) << 32
}

const fn failed(reason: Reason) -> u64 {
    (reason as u64 + 1) << 48
}

impl CacheHandle {
    #[inline(always)]
    pub fn of(hash: FlowHash, key: u64) -> Self {
        Self { hash, key, now: now() }
    }

    /// The cached backend while it is valid; otherwise the one that `pick` returns, which is then cached.
    #[inline(always)]
    pub fn select(&self, l4: &Transport, pick: impl FnOnce() -> Result<u32, Reason>) -> Choice {
        let known = self.lookup(l4);
        if known != 0 {
            return self.choice(known, false);
        }
        let picked = match pick() {
            Ok(id) => found(id, Be16::default()),
            Err(reason) => return self.failure(reason),
        };
        self.insert(CachedBackend::new(
            picked as u32,
            Be16::default(),
            Stamp::new(self.now, flows::initial_cache_state(l4)),
        ));
        self.choice(picked, l4.is_syn() || !l4.is_tcp())
    }

    /// As [`flow_table::prefetch`].
    #[inline(always)]
    fn prefetch(&self) {
        if let Some(bucket) = ENTRY_FLOWS.get_ptr(self.hash.buckets(mask()).0) {
            // SAFETY: a checked lookup.
            unsafe { (&raw const (*bucket).ways[0].key).read_volatile() };
        }
    }

    #[inline(always)]
    pub fn failure(&self, reason: Reason) -> Choice {
        self.choice(failed(reason), false)
    }

    #[inline(always)]
    fn choice(&self, word: u64, opens: bool) -> Choice {
        let (id, error) = (word as u32, (word >> 48) as u32);
        Choice { id, error, hash: self.hash, opens, port: Be16::from_raw((word >> 32) as u16), key: self.key }
    }

    #[inline(always)]
    fn lookup(&self, l4: &Transport) -> u64 {
        if l4.is_syn() {
            return 0;
        }
        let word = self.cached(l4);
        if word == 0 && l4.is_tcp() {
            metrics::reason(Reason::EntryMiss);
        }
        word
    }

    /// The flow's backend and source port as [`found`] packs them; zero if the flow is unknown.
    ///
    /// A TCP connection keeps its backend even if that is gone: the delivery then notices and resets it. A UDP
    /// flow moves to another backend at once. Both keep a backend that drains.
    #[inline(always)]
    fn cached(&self, l4: &Transport) -> u64 {
        let (first, second) = self.hash.buckets(mask());
        let word = match value_in(first, self.key) {
            0 => value_in(second, self.key),
            word => word,
        };
        if word == 0 {
            return 0;
        }
        let cached = CachedBackend::from_word(word);
        if !l4.is_tcp() && (flows::is_expired_udp(cached.stamp(), self.now) || !is_healthy(cached.backend())) {
            return 0;
        }
        let confirmed = Stamp::new(self.now, flows::next_cache_state(cached.stamp().state(), l4));
        if cached.stamp() == confirmed {
            return found(cached.backend(), cached.port());
        }
        let port = if cached.stamp().seen() == self.now { cached.port() } else { Be16::default() };
        if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(self.hash, self.key))
            && let Some((way, cached)) = find(bucket, self.key)
        {
            replace(way, cached, CachedBackend::new(cached.backend(), port, confirmed));
        }
        found(cached.backend(), port)
    }

    /// Writes the entry to the flow's own slot, if it has one, else to a free one or over the one to evict. An older
    /// entry in the second bucket may stay: the first bucket is read first.
    #[inline(always)]
    fn insert(&self, cached: CachedBackend) {
        let (mut index, second) = self.hash.buckets(mask());
        let mut attempt = 0;
        while attempt < WRITE_ATTEMPTS {
            let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(index) else { break };
            let keys = keys(bucket);
            match flows::cache_way_for(&keys, &values(bucket), self.key, self.now) {
                Some(way) if try_write(bucket, way & 3, keys[way & 3], self.key, cached) => return,
                Some(_) => {}
                None if index == second => break,
                None => index = second,
            }
            attempt += 1;
        }
        metrics::reason(Reason::EntryFull);
    }
}

/// Unconnected UDP sockets use the same cache as external clients. Instead of a source port, their entries hold the
/// time since which the socket has been waiting for a reply.
impl CacheHandle {
    /// The entry of a socket's datagrams to one service, by one address family: a backend may accept only that.
    #[inline(always)]
    pub fn of_socket(cookie: u64, vip: &VipValue, is_ipv6: bool) -> Self {
        const IPV6: u16 = 1 << 15;
        const { assert!(POLICIES_MAX <= IPV6 as u32, "no frontend's number has the bit") };
        let frontend = if is_ipv6 { vip.frontend | IPV6 } else { vip.frontend };
        Self::of(FlowHash::of_socket(cookie, frontend), cookie << 16 | frontend as u64)
    }

    /// The hash that selects the socket's slot of a ring.
    #[inline(always)]
    pub fn slot(&self) -> u32 {
        self.hash.slot()
    }

    /// The id of the backend that got the socket's last datagram, while it is healthy; otherwise of the one that `pick`
    /// returns. A draining backend is kept only while it replies, because unconnected sockets do not receive "port
    /// unreachable".
    #[inline(always)]
    pub fn select_for_socket(&self, pick: impl FnOnce() -> Result<u32, Reason>) -> Result<u32, Reason> {
        if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(self.hash, self.key))
            && let Some((way, cached)) = find(bucket, self.key)
            && !flows::is_expired_socket(cached.stamp(), self.now)
            && is_healthy(cached.backend())
            && !(is_draining(cached.backend()) && flows::is_unanswered(cached.port(), self.now))
        {
            let stamp = Stamp::new(self.now, flows::next_cache_state(cached.stamp().state(), &DATAGRAM));
            if cached.stamp() != stamp {
                let since = if cached.port().is_zero() { flows::waiting_since(self.now) } else { cached.port() };
                replace(way, cached, CachedBackend::new(cached.backend(), since, stamp));
            }
            return Ok(cached.backend());
        }
        let id = pick()?;
        let stamp = Stamp::new(self.now, flows::initial_cache_state(&DATAGRAM));
        self.insert(CachedBackend::new(id, flows::waiting_since(self.now), stamp));
        Ok(id)
    }

    /// Records that the socket has received a reply.
    #[inline(always)]
    pub fn record_reply(&self) {
        if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(self.hash, self.key))
            && let Some((way, cached)) = find(bucket, self.key)
            && !cached.port().is_zero()
        {
            replace(way, cached, CachedBackend::new(cached.backend(), Be16::default(), cached.stamp()));
        }
    }
}

const DATAGRAM: Transport = Transport { src_port: Be16::new(0), dst_port: Be16::new(0), proto: PROTO_UDP, flags: 0 };

/// Writes a slot if it still has the key `old_key` and no other CPU is writing it.
#[inline(always)]
fn try_write(bucket: *mut CacheBucket, way: usize, old_key: u64, key: u64, cached: CachedBackend) -> bool {
    // SAFETY: the pointer comes from a checked lookup; the mask keeps `way` in bounds.
    let way = unsafe { &raw mut (*bucket).ways[way & 3] };
    // SAFETY: as above.
    let (key_ptr, value_ptr) = unsafe { (&raw mut (*way).key, &raw mut (*way).value) };
    if old_key == CacheEntry::BUSY || !exchange(key_ptr, old_key, CacheEntry::BUSY) {
        return false;
    }
    // SAFETY: as above; no other CPU writes a busy slot.
    unsafe {
        value_ptr.write_volatile(cached.word());
        barrier::before_publish();
        key_ptr.write_volatile(key);
    }
    true
}

/// Looks up the flow in the first of its two buckets, where nearly all cached flows are.
#[inline(always)]
pub fn lookup_first(hash: FlowHash, key: u64) -> Option<CachedBackend> {
    let word = value_in(hash.buckets(mask()).0, key);
    (word != 0).then_some(CachedBackend::from_word(word))
}

/// The bucket that holds the flow's entry; the second one if neither does.
#[inline(always)]
fn bucket_of(hash: FlowHash, key: u64) -> u32 {
    let (first, second) = hash.buckets(mask());
    let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(first) else { return first };
    if flows::contains_key(&keys(bucket), key) { first } else { second }
}

/// The backend of a flow: the cached one, else the ring's. For packets that are not part of the flow themselves, such
/// as ICMP errors; nothing is written.
#[inline(always)]
pub fn peek(
    vip: &VipValue,
    location: FlowHash,
    key: u64,
    slot: impl FnOnce() -> u32,
) -> Result<&'static Backend, Reason> {
    match backend_of(location, key) {
        Some(backend) if is_gone(backend) => Err(Reason::BackendDown),
        Some(backend) => Ok(backend),
        None => from_ring(vip.ring, slot()).map(|(_, backend)| backend),
    }
}

/// The cached backend of a flow, if any.
#[inline(always)]
pub fn backend_of(location: FlowHash, key: u64) -> Option<&'static Backend> {
    let cached = ENTRY_FLOWS.get_ptr_mut(bucket_of(location, key)).and_then(|bucket| find(bucket, key));
    cached.and_then(|(_, cached)| BACKENDS.get(cached.backend()))
}

/// Makes a UDP flow select a new backend with its next packet, after its backend sent "port unreachable". The agent
/// learns only later that a backend has stopped.
#[inline(always)]
pub fn expire(location: FlowHash, key: u64) {
    if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(location, key))
        && let Some((way, cached)) = find(bucket, key)
    {
        replace(way, cached, CachedBackend::new(cached.backend(), Be16::default(), flows::expired_stamp(now())));
    }
}

/// The backend in the ring's slot for this hash, unless it is down.
#[inline(always)]
pub fn from_ring(ring: u32, hash: u32) -> Result<(u32, &'static Backend), Reason> {
    let head = RING_HEADS.get_ptr(ring).ok_or(Reason::RingCorrupt)?;
    // SAFETY: a checked lookup; user space replaces the word with one aligned store, and it is read once.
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
    // SAFETY: a global of this object, set by the loader.
    unsafe { core::ptr::read_volatile(&raw const ENTRY_MASK) }
}

/// The flow's value in a bucket, as a [`CachedBackend`]'s word, which is never zero. Zero: not found. The key is
/// compared before and after the read.
#[inline(always)]
fn value_in(bucket: u32, key: u64) -> u64 {
    let Some(bucket) = ENTRY_FLOWS.get_ptr(bucket) else { return 0 };
    let mut i = WAYS;
    while i > 0 {
        i -= 1; // from the end, as the last slot is filled first
        // SAFETY: the pointer comes from a checked lookup, and `i` is a slot of the bucket; words are read whole.
        unsafe {
            let way = &raw const (*bucket).ways[i];
            if (&raw const (*way).key).read_volatile() == key {
                barrier::between_loads();
                let cached = (&raw const (*way).value).read_volatile();
                barrier::between_loads();
                if (&raw const (*way).key).read_volatile() == key {
                    return cached;
                }
            }
        }
    }
    0
}

/// A pointer to a flow's value, and the value.
#[inline(always)]
fn find(bucket: *mut CacheBucket, key: u64) -> Option<(*mut u64, CachedBackend)> {
    let mut i = 0;
    while i < WAYS {
        // SAFETY: the pointer comes from a checked lookup, and `i` is a slot of the bucket; words are read whole.
        unsafe {
            let way = &raw mut (*bucket).ways[i];
            if (&raw const (*way).key).read_volatile() == key {
                barrier::between_loads();
                let cached = (&raw const (*way).value).read_volatile();
                barrier::between_loads();
                if (&raw const (*way).key).read_volatile() == key {
                    return Some((&raw mut (*way).value, CachedBackend::from_word(cached)));
                }
            }
        }
        i += 1;
    }
    None
}

/// Updates a value. If another CPU was faster, nothing happens: what it wrote is just as recent.
#[inline(always)]
fn replace(way: *mut u64, cached: CachedBackend, new: CachedBackend) {
    exchange(way, cached.word(), new.word());
}

#[inline(always)]
fn exchange(location: *mut u64, old: u64, new: u64) -> bool {
    // SAFETY: an aligned word of a bucket that came from a checked lookup.
    unsafe { atomic_cxchg::<u64, { AtomicOrdering::SeqCst }, { AtomicOrdering::SeqCst }>(location, old, new).1 }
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
fn values(bucket: *mut CacheBucket) -> [CachedBackend; WAYS] {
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
fn is_healthy(id: u32) -> bool {
    BACKENDS.get(id).is_some_and(|backend| !is_gone(backend) && backend.flags & BACKEND_CRITICAL == 0)
}

#[inline(always)]
fn is_draining(id: u32) -> bool {
    BACKENDS.get(id).is_some_and(|backend| backend.flags & BACKEND_DRAINING != 0)
}

#[inline(always)]
pub fn is_gone(backend: &Backend) -> bool {
    backend.addr.is_zero() || backend.flags & BACKEND_DOWN != 0
}

/// Handles "port unreachable" for a client's packet, quoted as the client sent it: the UDP flow chooses
/// another backend.
#[inline(always)]
pub fn on_port_unreachable(quoted: &Quoted) {
    let key = VipKey { addr: quoted.dst, port: quoted.dst_port, proto: quoted.proto, pad: 0 };
    if quoted.proto == PROTO_UDP
        && let Some(vip) = lookup::frontend(&key)
    {
        let hash = FlowHash::of(quoted.src, quoted.src_port, quoted.dst, quoted.dst_port);
        expire(hash, CacheEntry::key_of(quoted.src, quoted.src_port, vip.frontend));
    }
}

/// As [`on_port_unreachable_v6`], for an IPv6 packet to a mapped address.
#[inline(always)]
pub fn on_port_unreachable_v6(quoted: &ipv6::icmp::Quoted, uplink: &Uplink) {
    let key = VipKey { addr: quoted.dst.embedded_ipv4(), port: quoted.dst_port, proto: quoted.proto, pad: 0 };
    if quoted.proto == PROTO_UDP
        && let Some(vip) = lookup::frontend(&key)
    {
        let cache_key = Digest::of(quoted.src, uplink.seed).cache_key(quoted.src_port, vip.frontend);
        expire(Digest::cache_hash(cache_key), cache_key);
    }
}
