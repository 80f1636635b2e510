//! Backend selection on the entry node, and the backend cache that keeps flows with their backend.
//! The cache is shared by all CPUs.
//!
//! A ring changes whenever a backend comes or goes, so the ring alone would move established
//! connections. The cache is an array of buckets. A bucket is one cache line with four slots,
//! called *ways*, and a flow has two buckets to choose from.
//!
//! # Concurrency
//!
//! Network cards nearly always deliver a connection's packets to one CPU. So one CPU writes a
//! flow's slot, and others only read the cache line that it shares with their flows. Nobody takes a
//! lock:
//!
//! - **Readers** use a value if the slot's key was the same before and after they read the value.
//! - **Writers** claim a slot by exchanging its key for [`CacheEntry::BUSY`], write the value, and
//!   then write the new key.
//! - To update a known flow, a writer compares and exchanges the whole value. That fails if the
//!   slot now belongs to another flow.
//!
//! [`barrier`] explains the memory ordering.

use crate::shared::{
    attempts, barrier,
    flow_table::{self, Admitted, Client, now},
    lookup,
    maps::{BACKENDS, ENTRY_FLOWS, POLICIES, RING_HEADS, RING_SLOTS},
    telemetry::metrics,
};
use abi::{
    BACKEND_CRITICAL, BACKEND_DOWN, BACKEND_DRAINING, BACKEND_NONE, Backend, Be16, CacheBucket, CacheEntry,
    CachedBackend, FLOW_CONFIRMED, FLOW_ENDED, FLOW_UDP, FLOW_USED, NODE_SELF, POLICY_SPARE_SHIFT, PROTO_UDP, Reason,
    RingHead, Slots, Stamp, TailCallState, Uplink, VIP_REDISPATCH, VipKey, VipValue, maps::POLICIES_MAX,
};
use core::intrinsics::{AtomicOrdering, atomic_cxchg};
use packet::{
    FlowHash, Ipv4, Transport,
    flows::{self, WAYS},
    icmp::Quoted,
    ipv6::{self, Digest},
};

/// The mask that turns a hash into a bucket's index. The loader sets it to the number of buckets, a
/// power of two, minus one.
#[unsafe(no_mangle)]
static ENTRY_MASK: u32 = 0xffff;

/// How often a write is attempted when other CPUs take the slot first.
const WRITE_ATTEMPTS: u64 = 4;

/// The slots in which a repeated SYN looks for another backend. With two equal backends, one in 65,536 finds none.
const REDISPATCH_SLOTS: u32 = 16;

/// The backend chosen for a flow.
///
/// A struct whose fields are all set, not an enum: the compiler would copy an enum's unset fields,
/// and the verifier rejects reads of uninitialized memory.
pub struct Choice {
    /// Id of the backend, if there is one.
    pub id: u32,
    /// The [`Reason::code`] that says why there is no backend. Zero if there is one.
    pub error: u32,
    /// The flow's hash, which also selects the source port of its tunnel.
    pub hash: FlowHash,
    /// Whether this is a new flow, of which no packet was seen before.
    pub is_new_flow: bool,
    /// The source port that the backend sees. It is known only if the flow table was consulted
    /// within the current time unit (see [`now`]), and zero otherwise.
    pub port: Be16,
    /// The flow's key in the cache. Its slot is searched again when it is needed: if the slot were
    /// kept here, each possible slot would be another state for the verifier.
    key: u64,
}

impl Choice {
    /// Stores the choice in the tail call state.
    #[inline(always)]
    pub fn store(&self, state: &mut TailCallState) {
        state.backend = self.id;
        state.is_new_flow = self.is_new_flow as u32;
        state.cache_bucket = bucket_of(self.hash, self.key);
        state.cache_key = self.key;
    }

    /// As [`cache_port`], for a flow that was admitted without a tail call.
    #[inline(always)]
    pub fn cache_port(&self, admitted: &Admitted) {
        if admitted.confirmed && self.port.is_zero() {
            put_port(bucket_of(self.hash, self.key), self.key, admitted.port);
        }
    }
}

/// Stores the flow's source port in the cache, so that further packets within this time unit skip
/// the flow table. Only confirmed flows get this shortcut, because the flow table cannot evict them
/// that soon.
#[inline(always)]
pub fn cache_port(state: &TailCallState) {
    if state.confirmed != 0 {
        put_port(state.cache_bucket, state.cache_key, state.source_port);
    }
}

/// Replaces the source port in the flow's entry, if the bucket still has that entry.
#[inline(always)]
fn put_port(bucket: u32, key: u64, port: Be16) {
    if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket)
        && let Some((value, cached)) = find(bucket, key)
    {
        replace(value, cached, CachedBackend::new(cached.backend(), port, cached.stamp()));
    }
}

/// Selects the backend of an IPv4 flow: the cached one if there is one, and otherwise the ring's,
/// which is then cached. A SYN always starts a new connection, so it ignores the cache.
///
/// On a node with a firewall, every new flow is denied here, and left to [`super::policy::select`].
#[inline(always)]
pub fn select(vip: &VipValue, ip: &Ipv4, l4: &Transport, uplink: &Uplink) -> Choice {
    let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    let cache = CacheHandle::of(hash, CacheEntry::key_of(ip.src, l4.src_port, vip.frontend));
    cache.select(
        l4,
        #[inline(always)]
        || {
            if uplink.flags & abi::UPLINK_FIREWALL != 0 {
                return Err(Reason::SourceDenied);
            }
            // A new flow misses the CPU's cache in every table. Starting all loads here lets the
            // CPU wait for them at once, instead of one after the other.
            cache.prefetch();
            let (id, backend) = from_ring(vip.ring, hash.slot())?;
            if backend.node == NODE_SELF {
                let key = ip.src.key(l4.src_port, backend.addr, backend.port_for(l4.dst_port), l4.proto);
                flow_table::prefetch(&key, hash);
            }
            Ok(cache.redispatch(vip, l4, id, || hash.slot()))
        },
    )
}

/// A handle to a flow's entry in the cache. The entry is in the first of the flow's two buckets, or
/// in the second if the first was full.
pub struct CacheHandle {
    hash: FlowHash,
    key: u64,
    /// The time of the current packet, in the units of a [`Stamp`].
    now: u32,
}

/// Packs a successful lookup into one word, which stays in a register where an enum would be copied
/// through the stack.
///
/// From the lowest bit, the word has the backend's id (32 bits), the source port (16 bits) and a
/// [`Reason::code`]. Zero means that the flow was not found.
const fn found(id: u32, port: Be16) -> u64 {
    id as u64 | (port.raw() as u64) << 32
}

/// Packs a failed selection into a word of the same form as [`found`].
const fn failed(reason: Reason) -> u64 {
    (reason.code() as u64) << 48
}

impl CacheHandle {
    #[inline(always)]
    pub fn of(hash: FlowHash, key: u64) -> Self {
        Self { hash, key, now: now() }
    }

    /// Returns the cached backend while it is valid, and otherwise the one that `pick` returns,
    /// which is then cached.
    #[inline(always)]
    pub fn select(&self, l4: &Transport, pick: impl FnOnce() -> Result<u32, Reason>) -> Choice {
        let known = self.lookup(l4);
        if known != 0 {
            return self.choice(known, false);
        }

        // The flow is new, or its entry was evicted or has expired.
        let picked = match pick() {
            Ok(id) => found(id, Be16::default()),
            Err(reason) => return self.failure(reason),
        };
        if l4.is_syn() {
            attempts::on_syn(picked as u32);
        }
        self.insert(CachedBackend::new(
            picked as u32,
            Be16::default(),
            Stamp::new(self.now, flows::initial_cache_state(l4)),
        ));
        // A TCP segment without SYN belongs to a connection that was counted before.
        self.choice(picked, l4.is_syn() || !l4.is_tcp())
    }

    /// Returns `picked`, unless the packet is a repeated SYN and that backend seems dead. It then returns another one of
    /// the ring, by the hash from `slot`, or else the spare. The agent usually has changed the ring by then, but it may be down.
    ///
    /// First SYNs still go to the backend, so its first completed handshake ends this.
    #[inline(always)]
    pub fn redispatch(&self, vip: &VipValue, l4: &Transport, picked: u32, slot: impl FnOnce() -> u32) -> u32 {
        if vip.flags & VIP_REDISPATCH == 0 || !l4.is_syn() || !attempts::seems_dead(picked) {
            return picked;
        }
        let is_half_open = CachedBackend::from_word(self.value()).stamp().state() == FLOW_USED;
        if !is_half_open {
            return picked;
        }
        let other = other_in_ring(vip.ring, slot(), picked);
        if other != picked {
            return other;
        }
        let spare = POLICIES.get(vip.frontend as u32).map_or(BACKEND_NONE, |policy| policy.flags >> POLICY_SPARE_SHIFT);
        if spare == BACKEND_NONE { picked } else { spare }
    }

    /// Starts to load the flow's first bucket into the CPU's cache, as [`flow_table::prefetch`]
    /// does.
    #[inline(always)]
    fn prefetch(&self) {
        if let Some(bucket) = ENTRY_FLOWS.get_ptr(self.hash.buckets(mask()).0) {
            // SAFETY: the pointer comes from a checked lookup.
            unsafe { (&raw const (*bucket).ways[0].key).read_volatile() };
        }
    }

    /// A choice that has no backend, for this reason.
    #[inline(always)]
    pub fn failure(&self, reason: Reason) -> Choice {
        self.choice(failed(reason), false)
    }

    /// Unpacks a word that [`found`] or [`failed`] has made.
    #[inline(always)]
    fn choice(&self, word: u64, is_new_flow: bool) -> Choice {
        let id = word as u32;
        let error = (word >> 48) as u32;
        Choice { id, error, hash: self.hash, is_new_flow, port: Be16::from_raw((word >> 32) as u16), key: self.key }
    }

    /// As [`Self::cached`], but ignores the cache for a SYN, and counts TCP segments that miss it.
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

    /// The flow's backend and source port as [`found`] packs them, or zero if the flow is unknown.
    /// Also refreshes the entry.
    ///
    /// A TCP connection keeps its backend even if that is gone: the delivery then notices and
    /// resets it. A UDP flow moves to another backend at once. Both keep a backend that drains.
    #[inline(always)]
    fn cached(&self, l4: &Transport) -> u64 {
        let word = self.value();
        if word == 0 {
            return 0;
        }

        // Only a UDP flow can lose its backend here.
        let cached = CachedBackend::from_word(word);
        if !l4.is_tcp() && (flows::is_expired_udp(cached.stamp(), self.now) || !is_healthy(cached.backend())) {
            return 0;
        }

        // Most packets change neither the time unit nor the state, so they write nothing.
        let stamp = Stamp::new(self.now, flows::next_cache_state(cached.stamp().state(), l4));
        if cached.stamp() == stamp {
            return found(cached.backend(), cached.port());
        }
        if (cached.stamp().state() & FLOW_CONFIRMED) | (stamp.state() & (FLOW_UDP | FLOW_ENDED)) == 0 {
            attempts::on_confirmed(cached.backend());
        }

        // The port is forgotten once per time unit. The packet then visits the flow table, which
        // keeps the flow alive there too.
        let port = if cached.stamp().seen() == self.now { cached.port() } else { Be16::default() };
        if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(self.hash, self.key))
            && let Some((value, cached)) = find(bucket, self.key)
        {
            replace(value, cached, CachedBackend::new(cached.backend(), port, stamp));
        }
        found(cached.backend(), port)
    }

    /// The flow's value in either of its buckets, as [`value_in`] returns it.
    #[inline(always)]
    fn value(&self) -> u64 {
        let (first, second) = self.hash.buckets(mask());
        match value_in(first, self.key) {
            0 => value_in(second, self.key),
            word => word,
        }
    }

    /// Writes the entry to the flow's own slot if it has one, and otherwise to a free slot or over
    /// an evictable entry. An older entry of the flow may stay in the second bucket, because the
    /// first bucket is read first.
    #[inline(always)]
    fn insert(&self, cached: CachedBackend) {
        let (mut index, second) = self.hash.buckets(mask());
        let mut attempt = 0;
        while attempt < WRITE_ATTEMPTS {
            let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(index) else { break };
            let keys = keys(bucket);
            match flows::cache_way_for(&keys, &values(bucket), self.key, self.now) {
                Some(way) if try_write(bucket, way & 3, keys[way & 3], self.key, cached) => return,
                // Another CPU took the slot first, so look at the bucket again.
                Some(_) => {}
                // Both buckets are full of entries that must stay.
                None if index == second => break,
                None => index = second,
            }
            attempt += 1;
        }
        // The flow goes on without an entry. It keeps its backend for as long as the ring does not
        // change.
        metrics::reason(Reason::EntryFull);
    }
}

/// Unconnected UDP sockets use the same cache as external clients. Instead of a source port, their
/// entries hold the time since which the socket has been waiting for a reply.
impl CacheHandle {
    /// The entry for a socket's datagrams to one service. Each address family has its own entry,
    /// because a backend may accept only one of them.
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

    /// The id of the backend that got the socket's last datagram while that backend is healthy, and
    /// otherwise the id that `pick` returns. A draining backend is kept only while it replies,
    /// because unconnected sockets do not receive "port unreachable".
    #[inline(always)]
    pub fn select_for_socket(&self, pick: impl FnOnce() -> Result<u32, Reason>) -> Result<u32, Reason> {
        if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(self.hash, self.key))
            && let Some((value, cached)) = find(bucket, self.key)
            && !flows::is_expired_socket(cached.stamp(), self.now)
            && is_healthy(cached.backend())
            && !(is_draining(cached.backend()) && flows::is_unanswered(cached.port(), self.now))
        {
            // Keep the backend. If no reply is outstanding, the wait for one starts now.
            let stamp = Stamp::new(self.now, flows::next_cache_state(cached.stamp().state(), &DATAGRAM));
            if cached.stamp() != stamp {
                let since = if cached.port().is_zero() { flows::waiting_since(self.now) } else { cached.port() };
                replace(value, cached, CachedBackend::new(cached.backend(), since, stamp));
            }
            return Ok(cached.backend());
        }

        // The socket has no usable backend, so select one.
        let id = pick()?;
        let stamp = Stamp::new(self.now, flows::initial_cache_state(&DATAGRAM));
        self.insert(CachedBackend::new(id, flows::waiting_since(self.now), stamp));
        Ok(id)
    }

    /// Records that the socket has received a reply.
    #[inline(always)]
    pub fn record_reply(&self) {
        if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(self.hash, self.key))
            && let Some((value, cached)) = find(bucket, self.key)
            && !cached.port().is_zero()
        {
            replace(value, cached, CachedBackend::new(cached.backend(), Be16::default(), cached.stamp()));
        }
    }
}

/// Represents a socket's datagram for the state machine in [`flows`], which reads no ports.
const DATAGRAM: Transport = Transport { src_port: Be16::new(0), dst_port: Be16::new(0), proto: PROTO_UDP, flags: 0 };

/// Writes a slot if it still has the key `old_key` and no other CPU is writing it. Returns whether
/// it did.
#[inline(always)]
fn try_write(bucket: *mut CacheBucket, way: usize, old_key: u64, key: u64, cached: CachedBackend) -> bool {
    // SAFETY: the pointer comes from a checked lookup; the mask keeps `way` in bounds.
    let way = unsafe { &raw mut (*bucket).ways[way & 3] };
    // SAFETY: both are fields of that slot.
    let key_ptr = unsafe { &raw mut (*way).key };
    // SAFETY: as above.
    let value_ptr = unsafe { &raw mut (*way).value };

    // Claim the slot.
    if old_key == CacheEntry::BUSY || !exchange(key_ptr, old_key, CacheEntry::BUSY) {
        return false;
    }

    // Publish the key last, so that no reader pairs it with the old value.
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

/// The index of the flow's first bucket if that holds its entry, and otherwise of its second
/// bucket.
#[inline(always)]
fn bucket_of(hash: FlowHash, key: u64) -> u32 {
    let (first, second) = hash.buckets(mask());
    let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(first) else { return first };
    if flows::contains_key(&keys(bucket), key) { first } else { second }
}

/// The backend of a flow: the cached one, or else the one in the ring's slot `slot`. It writes
/// nothing, because it serves packets that are not part of the flow themselves, such as ICMP
/// errors.
#[inline(always)]
pub fn peek(vip: &VipValue, hash: FlowHash, key: u64, slot: impl FnOnce() -> u32) -> Result<&'static Backend, Reason> {
    match backend_of(hash, key) {
        Some(backend) if is_gone(backend) => Err(Reason::BackendDown),
        Some(backend) => Ok(backend),
        None => from_ring(vip.ring, slot()).map(|(_, backend)| backend),
    }
}

/// The cached backend of a flow, if any.
#[inline(always)]
pub fn backend_of(hash: FlowHash, key: u64) -> Option<&'static Backend> {
    let cached = ENTRY_FLOWS.get_ptr_mut(bucket_of(hash, key)).and_then(|bucket| find(bucket, key));
    cached.and_then(|(_, cached)| BACKENDS.get(cached.backend()))
}

/// Makes a UDP flow select a new backend with its next packet, after its backend sent "port
/// unreachable". The agent learns only later that a backend has stopped.
#[inline(always)]
pub fn expire(hash: FlowHash, key: u64) {
    if let Some(bucket) = ENTRY_FLOWS.get_ptr_mut(bucket_of(hash, key))
        && let Some((value, cached)) = find(bucket, key)
    {
        replace(value, cached, CachedBackend::new(cached.backend(), Be16::default(), flows::expired_stamp(now())));
    }
}

/// The id and the entry of the backend in the ring's slot for this hash, unless that backend is
/// down.
#[inline(always)]
pub fn from_ring(ring: u32, hash: u32) -> Result<(u32, &'static Backend), Reason> {
    // The head says where the ring's slots are. User space replaces a ring by replacing its head.
    let head = RING_HEADS.get_ptr(ring).ok_or(Reason::RingCorrupt)?;
    // SAFETY: the pointer comes from a checked lookup; user space replaces the word with one
    // aligned store, and it is read once.
    let head = RingHead::from_word(unsafe { head.read_volatile() });
    if head.size() == 0 {
        return Err(Reason::NoBackend);
    }

    // Slots are stored in pairs. The mask shows the verifier that the index is in bounds.
    let (pair, which) = Slots::position(head.slot(hash));
    let id = RING_SLOTS.get(pair).ok_or(Reason::RingCorrupt)?.ids[which & 1];
    let backend = BACKENDS.get(id).ok_or(Reason::RingCorrupt)?;
    // User space writes a backend before any slot that names it, so an empty entry is a bug.
    if backend.addr.is_zero() {
        return Err(Reason::RingCorrupt);
    }
    if backend.flags & BACKEND_DOWN != 0 {
        return Err(Reason::BackendDown);
    }
    Ok((id, backend))
}

/// The first backend but `except` in a few slots of the ring, which `hash` selects. Returns `except` if there is none.
#[inline(always)]
fn other_in_ring(ring: u32, mut hash: u32, except: u32) -> u32 {
    /// 2^32 divided by the golden ratio, so the slots are spread over the ring.
    const STEP: u32 = 0x9e37_79b9;
    let Some(head) = RING_HEADS.get_ptr(ring) else { return except };
    // SAFETY: as in `from_ring`.
    let head = RingHead::from_word(unsafe { head.read_volatile() });
    // The barrier keeps the verifier from checking the loop for each size.
    let size = abi::barrier_var(head.size());
    if size == 0 {
        return except;
    }
    let mut tries = 0;
    while tries < REDISPATCH_SLOTS {
        hash = hash.wrapping_add(STEP);
        let (pair, which) = Slots::position(head.base().wrapping_add(((hash as u64 * size as u64) >> 32) as u32));
        let Some(slots) = RING_SLOTS.get(pair) else { break };
        let id = slots.ids[which & 1];
        if id != except {
            return id;
        }
        tries += 1;
    }
    except
}

#[inline(always)]
fn mask() -> u32 {
    // SAFETY: the pointer is to a static, which only the loader writes.
    unsafe { core::ptr::read_volatile(&raw const ENTRY_MASK) }
}

/// The flow's value in a bucket, as the word of a [`CachedBackend`], or zero if the flow is not
/// there. No stored word is zero.
#[inline(always)]
fn value_in(bucket: u32, key: u64) -> u64 {
    let Some(bucket) = ENTRY_FLOWS.get_ptr(bucket) else { return 0 };
    let mut i = WAYS;
    while i > 0 {
        // Search from the end, because the last slot is filled first.
        i -= 1;
        // SAFETY: the pointer comes from a checked lookup, and `i` is a slot of the bucket; words
        // are read whole.
        unsafe {
            let way = &raw const (*bucket).ways[i];
            if (&raw const (*way).key).read_volatile() == key {
                barrier::between_loads();
                let cached = (&raw const (*way).value).read_volatile();
                barrier::between_loads();
                // If the key is still there, no other flow has taken the slot during the read.
                if (&raw const (*way).key).read_volatile() == key {
                    return cached;
                }
            }
        }
    }
    0
}

/// As [`value_in`], but also returns a pointer to the value, for [`replace`].
#[inline(always)]
fn find(bucket: *mut CacheBucket, key: u64) -> Option<(*mut u64, CachedBackend)> {
    let mut i = 0;
    while i < WAYS {
        // SAFETY: the pointer comes from a checked lookup, and `i` is a slot of the bucket; words
        // are read whole.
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
fn replace(value: *mut u64, cached: CachedBackend, new: CachedBackend) {
    exchange(value, cached.word(), new.word());
}

/// Atomically replaces `old` by `new`. Returns false if the word was not `old`.
#[inline(always)]
fn exchange(location: *mut u64, old: u64, new: u64) -> bool {
    // SAFETY: the pointer is to an aligned word of a bucket that came from a checked lookup.
    unsafe { atomic_cxchg::<u64, { AtomicOrdering::SeqCst }, { AtomicOrdering::SeqCst }>(location, old, new).1 }
}

/// The keys of a bucket. Another CPU may be writing one of them; the exchange of the key detects
/// that later.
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

/// The values of a bucket, for the choice of an entry to evict.
#[inline(always)]
fn values(bucket: *mut CacheBucket) -> [CachedBackend; WAYS] {
    let mut values = [CachedBackend::default(); WAYS];
    let mut i = 0;
    while i < WAYS {
        // SAFETY: as in `find`.
        values[i] = CachedBackend::from_word(unsafe { (&raw const (*bucket).ways[i].value).read_volatile() });
        i += 1;
    }
    values
}

/// Whether the backend exists and passes its health checks. It may be draining.
#[inline(always)]
fn is_healthy(id: u32) -> bool {
    BACKENDS.get(id).is_some_and(|backend| !is_gone(backend) && backend.flags & BACKEND_CRITICAL == 0)
}

#[inline(always)]
fn is_draining(id: u32) -> bool {
    BACKENDS.get(id).is_some_and(|backend| backend.flags & BACKEND_DRAINING != 0)
}

/// Whether the backend was removed: its entry is empty, or is marked as down until its id is
/// reused.
#[inline(always)]
pub fn is_gone(backend: &Backend) -> bool {
    backend.addr.is_zero() || backend.flags & BACKEND_DOWN != 0
}

/// Handles "port unreachable" for a client's packet, quoted as the client sent it: the UDP flow
/// chooses another backend.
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

/// As [`on_port_unreachable`], for an IPv6 packet to a mapped address.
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
