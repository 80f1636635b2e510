//! The flow table (connection tracking) of the backend's node, shared by all CPUs: it records how
//! replies get back to the client.
//!
//! Two connections may look the same to a backend, because a client may use one source port for two
//! original destinations. The second connection then gets another source port, an **alias**, and
//! its replies get the original port back. A connection whose two buckets are full is given an
//! alias too, because another port leads to other buckets. That happens long before the whole table
//! is full.
//!
//! The table is an array of buckets with four slots, called *ways* ([`abi::FlowBucket`]). A flow is
//! in the first of its two buckets, or in the second if the first was full when the flow began. It
//! never moves. The rules for states and eviction are in [`packet::flows`].
//!
//! | packet | function |
//! |---|---|
//! | from a client, of a known flow | [`ClientFlow::lookup`] |
//! | from a client, an ordinary SYN | [`ClientFlow::open`] |
//! | from a client, anything else | [`ClientFlow::admit`] |
//! | from a client, to an external backend | [`ClientFlow::claim_snat_port`] |
//! | from a backend | [`lookup_reply`] |
//!
//! # Concurrency
//!
//! Each bucket has a sequence lock.
//!
//! **Readers** take no lock. They read the bucket's sequence number, then the flow, then the
//! sequence number again, and start over if it was odd or has changed. **Writers** make the number
//! odd by compare-and-exchange, which is a full barrier, and add one when they are done.
//! [`barrier`] has the other barriers, and why they are enough.
//!
//! The kernel runs a program to completion on one CPU with bottom halves off, so a writer holds a
//! bucket for some tens of nanoseconds. If a bucket stays locked for [`LOCK_ATTEMPTS`] reads,
//! because a virtual CPU was descheduled, the packet is dropped and counted.
//!
//! **Only new flows, and flows that arrive by another path, take a lock.** For a known flow, a
//! packet changes only one word, the stamp, by compare-and-exchange. If another CPU is faster, the
//! update is left to the flow's next packet.

use crate::shared::{
    attempts, barrier, lookup,
    maps::{ALIAS_HINTS, ALIASES, FLOWS},
    telemetry::{edges, metrics},
};
use abi::{
    Alias, AliasKey, Be16, Be32, FLOW_DSR, FLOW_REPLIED, FlowBucket, FlowKey, Reason, Stamp, VIP_WILDCARD_PORT, VipKey,
};
use aya_ebpf::{bindings::BPF_ANY, helpers::bpf_jiffies64};
use core::intrinsics::{AtomicOrdering, atomic_cxchg};
use packet::{
    FlowHash, TCP_ACK, TCP_RST, TCP_SYN, Transport,
    flows::{self, NONE},
    ipv6::Digest,
};

/// The mask that turns a hash into a bucket's index. The loader sets it to the number of buckets, a
/// power of two, minus one.
#[unsafe(no_mangle)]
static FLOW_MASK: u32 = 0xffff;

/// How often a bucket that another CPU is writing is read before giving up.
const LOCK_ATTEMPTS: u64 = 4;
/// Idle time after which aliases are no longer looked up, in jiffies: one day at the fastest tick.
const ALIAS_IDLE: u32 = 86_400_000;
/// How many other source ports are tried for a flow whose own is taken. Even for a client with
/// 2,000 live flows to one backend, only one collision in a million finds none of them free.
const PROBES: u32 = 4;
/// The number of the first attempt of [`ClientFlow::admit`] that may claim a port.
///
/// Attempts 1 to [`PROBES`] only look for the flow under its possible aliases. This attempt claims
/// the client's own port, and the [`PROBES`] attempts after it claim an alias.
const FIRST_CLAIM: u32 = PROBES + 1;

/// How the flow table identifies a client: by IPv4 address, or by a digest of an IPv6 address.
pub trait Client: Copy {
    /// The table's key for the client's flow from this port.
    fn key(self, port: Be16, backend: Be32, backend_port: Be16, proto: u8) -> FlowKey;

    /// The 32 bits that represent the client in an alias's key. Two IPv6 clients may share them, so
    /// a port that is found under that key is checked against the table.
    fn alias_addr(self) -> Be32;
}

impl Client for Be32 {
    #[inline(always)]
    fn key(self, client_port: Be16, backend: Be32, backend_port: Be16, proto: u8) -> FlowKey {
        FlowKey { client: self, backend, client_port, backend_port, proto, pad: [0; 3] }
    }

    #[inline(always)]
    fn alias_addr(self) -> Be32 {
        self
    }
}

/// The flow of a packet from a client, as the client sees it, and the backend that it goes to.
#[repr(C, align(8))]
pub struct ClientFlow<C = Be32> {
    pub client: C,
    pub client_port: Be16,
    pub original_dst: Be32,
    pub original_dst_port: Be16,
    pub backend: Be32,
    pub backend_port: Be16,
    /// The address of the flow's entry node, or zero if that is this node.
    pub entry: Be32,
    /// Whether replies use direct server return.
    pub is_dsr: bool,
    pub proto: u8,
}

/// A copy of a flow in the table. Its fields are packed into 8-byte words, the only unit in which
/// the verifier lets a program copy its stack.
#[derive(Clone, Copy)]
pub struct FlowEntry {
    /// The original destination address in the low half, and the entry node's address in the high
    /// half.
    addresses: u64,
    /// The original destination port in the lowest 16 bits, and the client's own source port in the
    /// next 16.
    ports: u64,
    /// The [`Stamp`] in the low half. The high half locates the flow: its bucket's index times
    /// four, plus its way.
    stamp: u64,
}

impl FlowEntry {
    #[inline(always)]
    fn new(
        slot: u32,
        stamp: Stamp,
        original_dst: Be32,
        entry: Be32,
        [original_dst_port, original_src_port]: [Be16; 2],
    ) -> Self {
        Self {
            addresses: original_dst.raw() as u64 | (entry.raw() as u64) << 32,
            ports: original_dst_port.raw() as u64 | (original_src_port.raw() as u64) << 16,
            stamp: stamp.word() as u64 | (slot as u64) << 32,
        }
    }

    /// Records that the flow has had a packet and is in this state now. Unless the state changes,
    /// that takes one write per time unit.
    #[inline(always)]
    fn touch(&self, state: u8) {
        let existing = self.stamp();
        let stamp = Stamp::new(now(), state);
        let slot = (self.stamp >> 32) as u32;
        if existing != stamp
            && let Some(bucket) = FLOWS.get_ptr_mut(slot >> 2)
        {
            // SAFETY: the pointer is to an aligned word from a checked lookup; the mask keeps the
            // index in bounds.
            unsafe { exchange(&raw mut (*bucket).stamps[slot as usize & 3], existing.word(), stamp.word()) };
        }
    }

    /// The address that the client connected to.
    #[inline(always)]
    pub fn original_dst(&self) -> Be32 {
        Be32::from_raw(self.addresses as u32)
    }

    /// The address of the flow's entry node, or zero if that is this node. [`abi::Flow::entry`]
    /// lists the special cases.
    #[inline(always)]
    pub fn entry(&self) -> Be32 {
        Be32::from_raw((self.addresses >> 32) as u32)
    }

    #[inline(always)]
    pub fn original_dst_port(&self) -> Be16 {
        Be16::from_raw(self.ports as u16)
    }

    /// The client's own source port. The backend sees another one if this one was taken.
    #[inline(always)]
    pub fn original_src_port(&self) -> Be16 {
        Be16::from_raw((self.ports >> 16) as u16)
    }

    /// Whether replies use direct server return.
    #[inline(always)]
    pub fn is_dsr(&self) -> bool {
        self.stamp().state() & FLOW_DSR != 0
    }

    /// The node through which replies go, or zero if they go directly to the client.
    #[inline(always)]
    pub fn return_node(&self) -> Be32 {
        if self.is_dsr() { Be32::default() } else { self.entry() }
    }

    /// The flow with direct replies, if its entry node is down and its address is from a pool. A client that
    /// only waits would never send the packet that names the new entry node.
    #[inline(always)]
    pub fn without_lost_entry(mut self, proto: u8, own: Be32) -> Self {
        let entry = self.entry();
        if entry.is_zero() || entry == own || lookup::node(entry).is_some() {
            return self;
        }
        let key = VipKey { addr: self.original_dst(), port: self.original_dst_port(), proto, pad: 0 };
        if lookup::exact_frontend(&key).is_some_and(|vip| vip.flags & abi::VIP_POOL_ADDR != 0) {
            self.addresses &= u32::MAX as u64;
        }
        self
    }

    /// The flow as the traffic counters need it.
    #[inline(always)]
    pub fn with_key<'a>(&self, key: &'a FlowKey, backend_port: Be16) -> edges::Flow<'a> {
        edges::Flow {
            key,
            backend_port,
            original_dst: self.original_dst(),
            original_dst_port: self.original_dst_port(),
            entry: self.entry(),
        }
    }

    #[inline(always)]
    fn stamp(&self) -> Stamp {
        Stamp::from_word(self.stamp as u32)
    }
}

/// What the delivery of a packet needs to know about its flow, once the table has that flow.
#[derive(Clone, Copy)]
#[repr(align(8))]
pub struct Admitted {
    /// The source port to show the backend.
    pub port: Be16,
    /// Whether the flow is confirmed, so that new flows do not evict it while it is active.
    pub confirmed: bool,
}

// The results of a claim, as bits of one word. They are no enum, because the compiler would copy
// the uninitialized parts of an enum with fields.

/// The key belonged to this flow already; the flow's state is in the low byte.
const OWNED: u32 = 1 << 8;
/// The key was free and belongs to this flow now.
const CLAIMED: u32 = 1 << 9;
/// The key belongs to another live flow.
const TAKEN: u32 = 1 << 10;
/// Both buckets are full of flows that cannot be evicted.
const FULL: u32 = 1 << 11;
/// Another CPU held a bucket's lock for too long.
const BUSY: u32 = 1 << 12;

impl<C: Client> ClientFlow<C> {
    /// Looks the flow up and records the packet. Nearly all packets end here. Returns `None` if the
    /// flow is unknown, or if it took a different path than before.
    #[inline(always)]
    pub fn lookup(&self, l4: &Transport) -> Option<Admitted> {
        self.lookup_port(self.client_port, l4).ok().flatten()
    }

    /// As [`Self::lookup`], for a flow that the backend sees under the source port `port`.
    #[inline(always)]
    pub fn lookup_port(&self, port: Be16, l4: &Transport) -> Result<Option<Admitted>, Reason> {
        // A SYN may start a new connection with an old one's key, which only a claim can decide.
        let existing = if l4.is_syn() { None } else { self.entry_at(port)? };
        Ok(existing.filter(|flow| self.has_same_path(flow)).map(|flow| record_packet(&flow, port, l4)))
    }

    /// Inserts the flow of a SYN in the usual case: the flow has no alias, no flow with the same
    /// key can be in the table, and its first bucket has a slot for it. If this returns `None`,
    /// nothing was changed, and [`Self::admit`] has to decide.
    #[inline(always)]
    pub fn open(&self, l4: &Transport) -> Option<Admitted> {
        if self.may_have_alias() {
            return None;
        }

        // Try the lock only once: `admit` can wait for it.
        let key = self.key(self.client_port);
        let lock = Lock::try_take(FLOWS.get_ptr_mut(flows::hash(&key).buckets(mask()).0)?)?;
        // SAFETY: the lock is held, so no other CPU writes the bucket, and there is no other
        // reference.
        let bucket = unsafe { &mut *lock.bucket };
        let now = now();
        // If the bucket has never overflowed, the key cannot be in the second bucket either.
        let is_new = bucket.overflowed == 0 && !flows::contains_key(&bucket.ends, key.ends());
        let way = if is_new { flows::eviction_victim(bucket, now) } else { NONE };
        if way != NONE {
            self.write(bucket, way & 3, &key, l4, now);
        }
        lock.release();
        (way != NONE).then_some(Admitted::of(self.client_port, 0))
    }

    /// The table's entry under this source port, if it belongs to this flow.
    #[inline(always)]
    fn entry_at(&self, port: Be16) -> Result<Option<FlowEntry>, Reason> {
        Ok(lookup(&self.key(port))?.filter(|flow| self.owns(flow)))
    }

    /// Claims a SNAT source port for a flow to an external backend. Returns false if another flow
    /// to that backend has the port, or if the table is full.
    ///
    /// The table's key has this node as the client. The real client's address is stored where other
    /// flows have the entry node's.
    ///
    /// If ports are scarce, the port of a closed connection is reused as soon as late segments have
    /// passed, and that of an unconfirmed one after a moment. Otherwise a small SYN flood could use
    /// up all ports.
    #[inline(always)]
    pub fn claim_snat_port(&self, l4: &Transport, port: Be16, are_ports_scarce: bool) -> Result<bool, Reason> {
        let key = self.key(port);
        if self.lookup_port(port, l4)?.is_some() {
            return Ok(true);
        }
        let claim = locked(&key, |LockedSlot { bucket, way, found }| {
            // The mask changes nothing, but the verifier needs to see the bound.
            let way = way & 3;
            let now = now();
            let stamp = Stamp::from_word(bucket.stamps[way]);
            // All clients share this node's address in the key, so the rest of the entry says whose
            // flow it is.
            let is_same_flow = bucket.entry[way] == self.entry
                && bucket.original_dst[way] == self.original_dst
                && bucket.ports[way] == [self.original_dst_port, self.client_port];
            let has_ended = !flows::is_live(stamp, now);
            let is_half_open = flows::is_unconfirmed(stamp, now);
            let is_evictable = if are_ports_scarce {
                has_ended || is_half_open
            } else {
                has_ended && !flows::is_in_time_wait(stamp, now)
            };
            if found && !is_same_flow && !is_evictable {
                return TAKEN;
            }
            // With `found` false, the claim overwrites the slot, and so evicts the other flow.
            let honours_time_wait = false; // `is_evictable` has considered it
            self.claim(LockedSlot { bucket, way, found: found && is_same_flow }, &key, l4, honours_time_wait)
        });
        match claim {
            TAKEN | FULL => Ok(false),
            BUSY => Err(Reason::FlowTableBusy),
            _ => Ok(true),
        }
    }

    /// Whether the flow has this port by an earlier [`Self::claim_snat_port`].
    #[inline(always)]
    pub fn has_snat_port(&self, port: Be16) -> bool {
        let flow = lookup(&self.key(port));
        flow.is_ok_and(|flow| flow.is_some_and(|flow| self.owns(&flow) && flow.entry() == self.entry))
    }

    /// The source port that the backend sees for this flow. `None` if the table does not know the
    /// flow.
    #[inline(always)]
    pub fn backend_side_port(&self) -> Option<Be16> {
        let existing = lookup(&self.key(self.client_port)).ok()?;
        if existing.is_some_and(|flow| self.owns(&flow)) {
            return Some(self.client_port);
        }
        if self.may_have_alias() { self.alias() } else { None }
    }

    /// The number of the attempt with which [`Self::admit`] starts for this packet; see
    /// [`FIRST_CLAIM`].
    ///
    /// If a flow's alias was evicted from [`ALIASES`], the flow must be searched under its possible
    /// aliases before it claims a port. Its own port may have become free since, but the backend
    /// knows the flow only by the alias. A flow that has its own port needs no search, which might
    /// find the alias of an earlier connection.
    #[inline(always)]
    pub fn first_attempt(&self, l4: &Transport) -> u32 {
        let has_no_alias = !l4.is_syn() && self.may_have_alias() && self.alias().is_none();
        let may_be_forgotten = has_no_alias && matches!(self.entry_at(self.client_port), Ok(None));
        if may_be_forgotten { 1 } else { FIRST_CLAIM }
    }

    /// Inserts the flow into the table, so that its replies can be translated.
    ///
    /// Each call tries one source port. It returns `None` if the flow was not found under that
    /// port, if the port belongs to another flow, or if both of its buckets are full. The caller
    /// then tail-calls its program again with the next `tries`, so that the verifier explores only
    /// one attempt.
    #[inline(always)]
    pub fn admit(&self, l4: &Transport, tries: u32) -> Result<Option<Admitted>, Reason> {
        let port = self.candidate(tries % FIRST_CLAIM);

        // Look for the flow under an alias, without a lock. The caller has already looked under the
        // client's own port.
        let existing = if port == self.client_port || l4.is_syn() { None } else { self.entry_at(port)? };
        if let Some(flow) = &existing
            && self.has_same_path(flow)
        {
            self.store_alias(port);
            return Ok(Some(record_packet(flow, port, l4)));
        }
        // The early attempts only search.
        if existing.is_none() && tries < FIRST_CLAIM {
            return Ok(None);
        }

        // Lock the buckets and claim the port. This also updates a known flow whose path has
        // changed.
        let may_retry = tries < FIRST_CLAIM + PROBES;
        let claim = claim(self, &self.key(port), l4, may_retry);
        if claim & OWNED != 0 {
            return Ok(Some(self.admitted(port, claim as u8)));
        }
        match claim {
            CLAIMED => {
                self.count_claimed(port, tries % FIRST_CLAIM, l4);
                Ok(Some(self.admitted(port, 0)))
            }
            TAKEN | FULL if may_retry => Ok(None),
            TAKEN => Err(Reason::AliasExhausted),
            BUSY => Err(Reason::FlowTableBusy),
            _ => Err(Reason::FlowTableFull),
        }
    }

    /// The source port to try: the client's own for probe zero, and otherwise the alias with this
    /// number. A known alias takes precedence over the client's own port, because the flow that
    /// held that port may have ended since.
    #[inline(always)]
    fn candidate(&self, probe: u32) -> Be16 {
        if probe > 0 {
            return self.probe(probe as u16);
        }
        if self.may_have_alias()
            && let Some(port) = self.alias()
        {
            return port;
        }
        self.client_port
    }

    /// Completes an admission under this port, and remembers the port if it is an alias.
    #[inline(always)]
    fn admitted(&self, port: Be16, state: u8) -> Admitted {
        if port != self.client_port {
            self.store_alias(port);
        }
        Admitted::of(port, state)
    }

    /// Counts the unusual ways in which a flow gets a new entry: under an alias, or in the middle
    /// of a connection.
    #[inline(always)]
    fn count_claimed(&self, port: Be16, probe: u32, l4: &Transport) {
        if port != self.client_port && probe > 0 {
            metrics::reason(Reason::FlowAliased);
        } else if l4.is_tcp() && !l4.is_syn() {
            metrics::reason(Reason::FlowRecreated);
        }
    }

    /// Whether a flow with this flow's hash has used an alias recently. This array lookup saves
    /// nearly every flow the lookup in [`ALIASES`].
    #[inline(always)]
    fn may_have_alias(&self) -> bool {
        let Some(hint) = ALIAS_HINTS.get_ptr(self.hint_index()) else { return false };
        // SAFETY: the pointer comes from a checked lookup; the word is written whole.
        let used = unsafe { *hint };
        // Times are stored with their lowest bit set, so that zero can mean "never".
        used != 0 && (jiffies() as u32 | 1).wrapping_sub(used) < ALIAS_IDLE
    }

    #[inline(always)]
    fn hint_index(&self) -> u32 {
        hint_index(FlowHash::of(self.client.alias_addr(), self.client_port, self.original_dst, self.original_dst_port))
    }

    /// The alias that was stored for this flow, unless the map has evicted it.
    #[inline(always)]
    fn alias(&self) -> Option<Be16> {
        // SAFETY: the value is read at once; a torn or replaced port is checked against the flow
        // table.
        Some(unsafe { ALIASES.get(self.alias_key()) }?.port)
    }

    /// The flow's possible alias with this number, in 1024..=65535. Aliases depend on the flow
    /// alone, so a flow whose alias was evicted finds its port again. If one happens to be the
    /// flow's own port, the table refuses it.
    #[inline(always)]
    fn probe(&self, probe: u16) -> Be16 {
        let start = FlowHash::of(self.original_dst, self.original_dst_port, self.client.alias_addr(), self.client_port)
            .slot() as u16;
        Be16::new(1024 + start.wrapping_add(probe.wrapping_mul(7919)) % 64_512)
    }

    /// Remembers the flow's alias. If that fails, the flow finds its port again by the same probes.
    #[inline(always)]
    fn store_alias(&self, port: Be16) {
        if self.alias() != Some(port) {
            let _ = ALIASES.insert(self.alias_key(), Alias { port, pad: 0 }, BPF_ANY as u64);
        }
        if let Some(hint) = ALIAS_HINTS.get_ptr_mut(self.hint_index()) {
            // SAFETY: the pointer comes from a checked lookup; concurrent writes store equally
            // valid values.
            unsafe { *hint = jiffies() as u32 | 1 };
        }
    }

    /// Assigns the key to this flow, unless another flow has it. Returns [`OWNED`], [`CLAIMED`] or
    /// [`TAKEN`].
    ///
    /// With `honours_time_wait`, a closed connection keeps the key during TIME-WAIT, because the
    /// backend might reject a new connection from that port.
    #[inline(always)]
    fn claim(&self, slot: LockedSlot<'_>, key: &FlowKey, l4: &Transport, honours_time_wait: bool) -> u32 {
        let LockedSlot { bucket, way, found } = slot;
        // The mask changes nothing, but the verifier needs to see the bound.
        let way = way & 3;
        let now = now();
        if found {
            let stamp = Stamp::from_word(bucket.stamps[way]);
            if bucket.original_dst[way] == self.original_dst
                && bucket.ports[way] == [self.original_dst_port, self.client_port]
            {
                // The entry is this flow's. Its entry node may change during a connection, and
                // replies must follow.
                let state = flows::after_client_packet(stamp.state(), l4) & !FLOW_DSR | self.dsr_bit();
                bucket.entry[way] = self.entry;
                bucket.stamps[way] = Stamp::new(now, state).word();
                return OWNED | state as u32;
            }
            // The entry is another flow's, which keeps it until it has ended.
            if flows::is_live(stamp, now) || honours_time_wait && flows::is_in_time_wait(stamp, now) {
                return TAKEN;
            }
        }
        self.write(bucket, way, key, l4, now);
        CLAIMED
    }

    /// Writes this flow into a slot of a locked bucket.
    #[inline(always)]
    fn write(&self, bucket: &mut FlowBucket, way: usize, key: &FlowKey, l4: &Transport, now: u32) {
        bucket.ends[way] = key.ends();
        bucket.backend[way] = self.backend;
        bucket.stamps[way] = Stamp::new(now, flows::initial_state(l4) | self.dsr_bit()).word();
        bucket.original_dst[way] = self.original_dst;
        bucket.entry[way] = self.entry;
        bucket.ports[way] = [self.original_dst_port, self.client_port];
    }

    /// The DSR bit of the flow's state.
    #[inline(always)]
    fn dsr_bit(&self) -> u8 {
        self.is_dsr as u8 * FLOW_DSR
    }

    /// Whether an entry with this flow's key is this flow's, and not that of another connection
    /// which looks the same to the backend.
    #[inline(always)]
    fn owns(&self, flow: &FlowEntry) -> bool {
        // The differences are combined without branches, each of which would be another path for
        // the verifier.
        let address = flow.original_dst().raw() ^ self.original_dst.raw();
        let ports = (flow.original_dst_port().raw() ^ self.original_dst_port.raw())
            | (flow.original_src_port().raw() ^ self.client_port.raw());
        address | ports as u32 == 0
    }

    /// Whether packets arrive by the same path as before, so that the stored return path is still
    /// valid.
    #[inline(always)]
    fn has_same_path(&self, flow: &FlowEntry) -> bool {
        flow.entry() == self.entry && flow.stamp().state() & FLOW_DSR == self.dsr_bit()
    }

    /// The table's key for this flow under a source port.
    #[inline(always)]
    fn key(&self, port: Be16) -> FlowKey {
        self.client.key(port, self.backend, self.backend_port, self.proto)
    }

    /// The flow's key in [`ALIASES`]. It is written field by field: the compiler would join
    /// neighbouring fields into longer words, and the verifier requires aligned access to the
    /// stack.
    #[inline(always)]
    fn alias_key(&self) -> AliasKey {
        let mut key = AliasKey::default();
        // SAFETY: the pointers are to fields of a local variable.
        unsafe {
            (&raw mut key.client).write_volatile(self.client.alias_addr());
            (&raw mut key.original_dst).write_volatile(self.original_dst);
            (&raw mut key.backend).write_volatile(self.backend);
            (&raw mut key.client_port).write_volatile(self.client_port);
            (&raw mut key.original_dst_port).write_volatile(self.original_dst_port);
            (&raw mut key.backend_port).write_volatile(self.backend_port);
            (&raw mut key.proto).write_volatile(self.proto);
        }
        key
    }
}

/// Locks the flow's buckets and claims its key. Returns the result of [`ClientFlow::claim`], or
/// [`FULL`] or [`BUSY`].
#[inline(always)]
fn claim<C: Client>(flow: &ClientFlow<C>, key: &FlowKey, l4: &Transport, honours_time_wait: bool) -> u32 {
    locked(key, |slot| flow.claim(slot, key, l4, honours_time_wait))
}

/// Records a further packet of a flow that the backend sees under the source port `port`.
#[inline(always)]
fn record_packet(flow: &FlowEntry, port: Be16, l4: &Transport) -> Admitted {
    let state = flows::after_client_packet(flow.stamp().state(), l4);
    flow.touch(state);
    Admitted::of(port, state)
}

impl Admitted {
    #[inline(always)]
    fn of(port: Be16, state: u8) -> Self {
        Self { port, confirmed: state & abi::FLOW_CONFIRMED != 0 }
    }
}

/// As [`lookup_reply`], for a backend in the node's own network namespace.
#[inline(always)]
pub fn lookup_host_reply(key: FlowKey, l4: &Transport) -> Result<Option<FlowEntry>, Reason> {
    lookup_reply(true, key, l4)
}

/// Finds the flow that a backend's packet is a reply of, and records the packet. `is_from_host`
/// says whether the backend is in the node's own network namespace.
///
/// Backends also talk to clients that connected to them directly. So a flow that has ended must not
/// claim a packet that may start something new.
#[inline(always)]
pub fn lookup_reply(is_from_host: bool, key: FlowKey, l4: &Transport) -> Result<Option<FlowEntry>, Reason> {
    let Some(flow) = lookup(&key)? else { return Ok(None) };

    // A TCP flow stays valid until a SYN starts another connection: its last segments may be
    // retransmitted, and a reset that the receiver ignores ends nothing. For UDP, no packet marks a
    // new flow.
    let may_be_another = l4.flags & TCP_SYN != 0 || is_from_host && !l4.is_tcp();
    if may_be_another && !flows::is_live(flow.stamp(), now()) {
        // A state of zero frees the slot.
        flow.touch(0);
        return Ok(None);
    }
    flow.touch(flows::after_backend_packet(flow.stamp().state(), l4));

    // Count the backend's resets, and its first answer to a flow.
    if l4.is_tcp() && l4.flags & TCP_RST != 0 {
        metrics::backend_reset(key.backend, port_of_instance(l4, &flow));
    }
    // An established connection that was inserted again has no reply on record either, but it is
    // not a new connection.
    let is_handshake = !l4.is_tcp() || l4.flags & (TCP_SYN | TCP_RST) != 0;
    if flow.stamp().state() & FLOW_REPLIED == 0 && is_handshake {
        if edges::is_enabled() {
            flow.with_key(&key, l4.src_port).count_first_reply(l4.flags & TCP_RST != 0);
        }
        // Only the reset that answers a SYN acknowledges anything (RFC 9293, section 3.10.7.1).
        // A direct comparison would teach the verifier the flags, and it would check all later code again.
        let is_refusal = abi::barrier_var((l4.flags ^ (TCP_RST | TCP_ACK)) as u32) == 0;
        if is_refusal && attempts::drops_refusal(&key, flow.original_dst(), flow.original_dst_port()) {
            return Err(Reason::RefusalDropped);
        }
    }
    Ok(Some(flow))
}

/// The port under which the backend's resets are counted. It is zero if the backend serves every
/// port, because a port scan would otherwise evict the counters of other instances.
#[inline(always)]
fn port_of_instance(reply: &Transport, flow: &FlowEntry) -> Be16 {
    let original_dst = VipKey { addr: flow.original_dst(), port: flow.original_dst_port(), proto: reply.proto, pad: 0 };
    match lookup::frontend(&original_dst) {
        Some(vip) if vip.flags & VIP_WILDCARD_PORT != 0 => Be16::default(),
        _ => reply.src_port,
    }
}

/// Starts to load what [`ClientFlow::open`] reads into the CPU's cache. BPF has no prefetch
/// instruction, but the CPU does not wait for a load whose value nothing uses. `client_hash` is the
/// hash of the flow as its client sees it.
#[inline(always)]
pub fn prefetch(key: &FlowKey, client_hash: FlowHash) {
    if let Some(bucket) = FLOWS.get_ptr_mut(flows::hash(key).buckets(mask()).0) {
        // SAFETY: the pointer comes from a checked lookup.
        unsafe { (&raw const (*bucket).stamps[0]).read_volatile() };
        // The sequence number is in the bucket's other cache line.
        read_sequence(bucket);
    }
    if let Some(hint) = ALIAS_HINTS.get_ptr(hint_index(client_hash)) {
        // SAFETY: the pointer comes from a checked lookup.
        unsafe { hint.read_volatile() };
    }
}

/// The index into [`ALIAS_HINTS`] of flows with this hash.
#[inline(always)]
const fn hint_index(client_hash: FlowHash) -> u32 {
    client_hash.bucket() & (abi::maps::ALIAS_HINTS_MAX - 1)
}

/// A consistent copy of the flow with this key. Fails if writers keep its bucket busy.
#[inline(always)]
pub fn lookup(key: &FlowKey) -> Result<Option<FlowEntry>, Reason> {
    let (mut index, second) = flows::hash(key).buckets(mask());
    let mut attempt = 0;
    while attempt < LOCK_ATTEMPTS {
        let Some(bucket) = FLOWS.get_ptr_mut(index) else { return Ok(None) };
        let before = read_sequence(bucket);
        // An odd sequence number means that a writer holds the bucket.
        if before & 1 == 0 {
            barrier::between_loads();
            match read(bucket, index, key) {
                Some(flow) if is_unchanged(bucket, before) => return Ok(Some(flow)),
                // A writer came in between, so read the bucket again.
                Some(_) => {}
                // The second bucket matters only if the first has ever overflowed.
                // SAFETY: the pointer comes from a checked lookup.
                None if index != second && unsafe { (&raw const (*bucket).overflowed).read_volatile() } != 0 => {
                    index = second;
                }
                None => return Ok(None),
            }
        }
        attempt += 1;
    }
    Err(Reason::FlowTableBusy)
}

/// Whether no writer has touched the bucket since it had this sequence number.
#[inline(always)]
fn is_unchanged(bucket: *mut FlowBucket, sequence: u32) -> bool {
    barrier::between_loads();
    read_sequence(bucket) == sequence
}

#[inline(always)]
fn read_sequence(bucket: *mut FlowBucket) -> u32 {
    // SAFETY: the pointer comes from a checked lookup; the word is written whole.
    unsafe { (&raw const (*bucket).sequence).read_volatile() }
}

/// Reads a flow that may be changing. The result is valid only if the bucket's sequence number is
/// the same afterwards.
#[inline(always)]
fn read(bucket: *mut FlowBucket, index: u32, key: &FlowKey) -> Option<FlowEntry> {
    let mut way = 0;
    while way < flows::WAYS {
        // SAFETY: the pointer comes from a checked lookup; `way` is a slot of the bucket; every bit
        // pattern is a value.
        unsafe {
            let ends = (&raw const (*bucket).ends[way]).read_volatile();
            if ends == key.ends() {
                let backend = (&raw const (*bucket).backend[way]).read_volatile();
                let stamp = Stamp::from_word((&raw const (*bucket).stamps[way]).read_volatile());
                if flows::matches(key, ends, backend, stamp) {
                    let original_dst = (&raw const (*bucket).original_dst[way]).read_volatile();
                    let entry = (&raw const (*bucket).entry[way]).read_volatile();
                    let ports = (&raw const (*bucket).ports[way]).read_volatile();
                    return Some(FlowEntry::new(index << 2 | way as u32, stamp, original_dst, entry, ports));
                }
            }
        }
        way += 1;
    }
    None
}

/// A slot in a bucket that this CPU has locked: the flow's own, or one that the flow may take.
struct LockedSlot<'a> {
    bucket: &'a mut FlowBucket,
    way: usize,
    /// Whether the slot already has the flow's key.
    found: bool,
}

/// Runs `work` on the flow's slot while this CPU has it locked. Returns the result of `work`, or
/// [`FULL`] or [`BUSY`].
///
/// The first bucket stays locked throughout, so no two CPUs can enter the same flow. The second is
/// locked only while the first is held, with a limited number of attempts, so there is no deadlock.
#[inline(always)]
fn locked(key: &FlowKey, work: impl Fn(LockedSlot<'_>) -> u32) -> u32 {
    let (first, second) = flows::hash(key).buckets(mask());
    let Some(first) = Lock::take(first) else { return BUSY };
    // SAFETY: the lock is held, so no other CPU writes the bucket, and there is no other reference.
    let bucket = unsafe { &mut *first.bucket };
    let (own, spare) = find_slots(bucket, key);
    // The second bucket is needed if the flow may be there, or if the first has no room for it.
    let result = if own == NONE && (spare == NONE || bucket.overflowed != 0) {
        match Lock::take(second) {
            Some(second) => {
                let result = in_either_bucket(key, bucket, spare, &second, work);
                second.release();
                result
            }
            None => BUSY,
        }
    } else {
        work(LockedSlot { bucket, way: if own == NONE { spare } else { own }, found: own != NONE })
    };
    first.release();
    result
}

/// The way that has the flow's key in a locked bucket, and the way that the flow may take. Either
/// may be [`NONE`].
#[inline(always)]
fn find_slots(bucket: &mut FlowBucket, key: &FlowKey) -> (usize, usize) {
    let places = flows::find(bucket, key) | flows::eviction_victim(bucket, now()) << 4;
    // Pass both numbers through the bucket's memory. Otherwise the verifier would track how each
    // was computed, and explore all later code once per case.
    let scratch = &raw mut bucket.pad[0];
    // SAFETY: the pointer is to a field of the bucket, which this CPU holds.
    let places = unsafe {
        scratch.write_volatile(places as u32);
        scratch.read_volatile() as usize
    };
    (places & 7, places >> 4 & 7)
}

/// Continues [`locked`] with both buckets held, for a flow that is not in the first. `spare` is the
/// way that it may take there.
#[inline(always)]
fn in_either_bucket(
    key: &FlowKey,
    first: &mut FlowBucket,
    spare: usize,
    second: &Lock,
    work: impl Fn(LockedSlot<'_>) -> u32,
) -> u32 {
    // SAFETY: as in `locked`; another bucket than the first.
    let bucket = unsafe { &mut *second.bucket };
    let (own, victim) = find_slots(bucket, key);
    // A new flow prefers the first bucket.
    if own == NONE && spare != NONE {
        return work(LockedSlot { bucket: first, way: spare, found: false });
    }
    let spare = victim;
    if own == NONE && spare == NONE {
        return FULL;
    }
    if own == NONE {
        // From now on, readers must search the second bucket too.
        first.overflowed = 1;
    }
    work(LockedSlot { bucket, way: if own == NONE { spare } else { own }, found: own != NONE })
}

/// The write lock of a bucket. It has to be released explicitly.
struct Lock {
    bucket: *mut FlowBucket,
    /// The odd sequence number that the bucket has while it is locked.
    sequence: u32,
}

impl Lock {
    /// Locks the bucket with this index, in at most [`LOCK_ATTEMPTS`] attempts.
    #[inline(always)]
    fn take(index: u32) -> Option<Self> {
        let bucket = FLOWS.get_ptr_mut(index)?;
        let mut attempt = 0;
        while attempt < LOCK_ATTEMPTS {
            if let Some(lock) = Self::try_take(bucket) {
                return Some(lock);
            }
            attempt += 1;
        }
        None
    }

    #[inline(always)]
    fn try_take(bucket: *mut FlowBucket) -> Option<Self> {
        let sequence = read_sequence(bucket);
        // The exchange expects an even number, so it fails while another CPU holds the lock.
        // SAFETY: the pointer comes from a checked lookup; an aligned word.
        let is_taken = unsafe { exchange(&raw mut (*bucket).sequence, sequence & !1, sequence | 1) };
        is_taken.then_some(Self { bucket, sequence: sequence | 1 })
    }

    #[inline(always)]
    fn release(self) {
        barrier::before_publish();
        // SAFETY: as in `take`; this CPU holds it.
        unsafe { (&raw mut (*self.bucket).sequence).write_volatile(self.sequence.wrapping_add(1)) };
    }
}

/// Atomically replaces `old` by `new`. Returns false if the word was not `old`.
///
/// # Safety
/// `slot` must be an aligned word of a bucket that came from a checked lookup.
#[inline(always)]
unsafe fn exchange(slot: *mut u32, old: u32, new: u32) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe { atomic_cxchg::<u32, { AtomicOrdering::SeqCst }, { AtomicOrdering::SeqCst }>(slot, old, new).1 }
}

#[inline(always)]
fn mask() -> u32 {
    // SAFETY: the pointer is to a static, which only the loader writes.
    unsafe { core::ptr::read_volatile(&raw const FLOW_MASK) }
}

/// A stamp's time unit is 2 to the power of this many jiffies. The loader sets it according to the
/// kernel's tick.
#[unsafe(no_mangle)]
static UNIT_BITS: u32 = 8;

/// The current time in the units of a [`Stamp`], which the comments here call *time units*.
#[inline(always)]
pub fn now() -> u32 {
    // SAFETY: the pointer is to a static, which only the loader writes.
    Stamp::time(jiffies(), unsafe { core::ptr::read_volatile(&raw const UNIT_BITS) })
}

/// The kernel's tick counter. It is nearly free to read, while a clock costs as much as a hash
/// lookup.
#[inline(always)]
fn jiffies() -> u64 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_jiffies64() }
}

impl Client for Digest {
    #[inline(always)]
    fn key(self, port: Be16, backend: Be32, backend_port: Be16, proto: u8) -> FlowKey {
        self.flow(port, backend, backend_port, proto)
    }

    #[inline(always)]
    fn alias_addr(self) -> Be32 {
        Be32::from_raw(self.word() as u32)
    }
}
