//! The flow table (connection tracking) of the backend's node, shared by all CPUs: it records how replies get back to
//! the client.
//!
//! Two connections may look the same to a backend, because a client may use one source port for two dialled
//! addresses. The second connection then gets another source port, an alias, and its replies get the original
//! port back. A connection whose two buckets are full is given an alias, too, as another port leads to other
//! buckets; that happens long before the whole table is full.
//!
//! The table is an array of buckets of four flows ([`abi::FlowBucket`]; the rules are in [`packet::flows`]).
//! A flow is in the first of its two buckets, or in the second if the first was full when it came; it never
//! moves.
//!
//! **Readers** take no lock. They read the bucket's sequence number, then the flow, then the sequence number
//! again, and start over if it was odd or has changed. **Writers** make the number odd by
//! compare-and-exchange, which is a full barrier, and add one when they are done. [`barrier`] has the other
//! barriers, and why they are enough.
//!
//! The kernel runs a program to completion on one CPU with bottom halves off, so a writer holds a bucket for
//! some tens of nanoseconds. If a bucket stays locked for [`LOCK_ATTEMPTS`] reads, because a virtual CPU was
//! descheduled, the packet is dropped and counted.
//!
//! **Only new flows, and flows that arrive by another path, take a lock.** For a known flow, a packet changes
//! only one word, the stamp, by compare-and-exchange. If another CPU is faster, the update is left to the
//! flow's next packet.

use crate::shared::{
    barrier, edges, lookup,
    maps::{ALIAS_HINTS, ALIASES, FLOWS},
    metrics,
};
use abi::{
    Alias, AliasKey, Be16, Be32, FLOW_DSR, FLOW_REPLIED, FlowBucket, FlowKey, Reason, Stamp, VIP_WILDCARD_PORT, VipKey,
};
use aya_ebpf::{bindings::BPF_ANY, helpers::bpf_jiffies64};
use core::intrinsics::{AtomicOrdering, atomic_cxchg};
use packet::{
    FlowHash, TCP_RST, TCP_SYN, Transport,
    flows::{self, NONE},
    ipv6::Digest,
};

/// Last index of the table's buckets, whose number is a power of two. The loader sets it to the map's real
/// size.
#[unsafe(no_mangle)]
static FLOW_MASK: u32 = 0xffff;

/// How often a bucket that another CPU is writing is read before giving up.
const LOCK_ATTEMPTS: u64 = 4;
/// Idle time after which aliases are no longer looked up, in jiffies: one day at the fastest tick.
const ALIAS_IDLE: u32 = 86_400_000;
/// How many other source ports are tried for a flow whose own is taken. Even for a client with 2,000 live
/// flows to one backend, only one collision in a million finds none of them free.
const PROBES: u32 = 4;
/// The first attempt of [`ClientFlow::admit`] that claims a port. Earlier attempts only look for the flow.
const FIRST_CLAIM: u32 = PROBES + 1;

/// How the flow table identifies a client: by IPv4 address, or by a digest of an IPv6 address.
pub trait Client: Copy {
    /// The table's key for the client's flow from this port.
    fn key(self, port: Be16, backend: Be32, backend_port: Be16, proto: u8) -> FlowKey;

    /// The client's part of an alias's key. Two clients may share it, so a port found there is checked against
    /// the table.
    fn hint(self) -> Be32;
}

impl Client for Be32 {
    #[inline(always)]
    fn key(self, client_port: Be16, backend: Be32, backend_port: Be16, proto: u8) -> FlowKey {
        FlowKey { client: self, backend, client_port, backend_port, proto, pad: [0; 3] }
    }

    #[inline(always)]
    fn hint(self) -> Be32 {
        self
    }
}

/// The flow of a packet from a client, as the client sees it, and the backend that it goes to.
#[repr(C, align(8))]
pub struct ClientFlow<C = Be32> {
    pub client: C,
    pub client_port: Be16,
    pub dialled: Be32,
    pub dialled_port: Be16,
    pub backend: Be32,
    pub backend_port: Be16,
    /// The node that the packet came in by; zero when that is this node.
    pub entry: Be32,
    /// Replies use direct server return.
    pub direct: bool,
    pub proto: u8,
}

/// A flow as the table has it. Stored as 8-byte words, the only unit in which the verifier lets a program
/// copy its stack.
#[derive(Clone, Copy)]
pub struct FlowEntry {
    /// The dialled address, then the entry node's, in memory order.
    addresses: u64,
    /// The dialled port, then the client's own, in memory order.
    ports: u64,
    /// The [`Stamp`] in the low half; the flow's slot in the table in the high half: bucket index and which of four.
    stamp: u64,
}

impl FlowEntry {
    #[inline(always)]
    fn new(slot: u32, stamp: Stamp, dialled: Be32, entry: Be32, [dialled_port, original_port]: [Be16; 2]) -> Self {
        Self {
            addresses: dialled.raw() as u64 | (entry.raw() as u64) << 32,
            ports: dialled_port.raw() as u64 | (original_port.raw() as u64) << 16,
            stamp: stamp.word() as u64 | (slot as u64) << 32,
        }
    }

    /// Records that the flow has had a packet and is in this state now. Written once per time unit, unless the state
    /// changes.
    #[inline(always)]
    fn touch(&self, state: u8) {
        let (existing, stamp, slot) = (self.stamp(), Stamp::new(now(), state), (self.stamp >> 32) as u32);
        if existing != stamp
            && let Some(bucket) = FLOWS.get_ptr_mut(slot >> 2)
        {
            // SAFETY: an aligned word from a checked lookup; the mask keeps the index in bounds.
            unsafe { exchange(&raw mut (*bucket).stamps[slot as usize & 3], existing.word(), stamp.word()) };
        }
    }

    #[inline(always)]
    pub fn dialled(&self) -> Be32 {
        Be32::from_raw(self.addresses as u32)
    }

    /// The node that the client's packets came in by; zero when that is this node.
    #[inline(always)]
    pub fn entry(&self) -> Be32 {
        Be32::from_raw((self.addresses >> 32) as u32)
    }

    #[inline(always)]
    pub fn dialled_port(&self) -> Be16 {
        Be16::from_raw(self.ports as u16)
    }

    /// The client's own source port. The backend sees another one if this one was taken.
    #[inline(always)]
    pub fn original_port(&self) -> Be16 {
        Be16::from_raw((self.ports >> 16) as u16)
    }

    /// Whether replies use direct server return.
    #[inline(always)]
    pub fn is_dsr(&self) -> bool {
        self.stamp().state() & FLOW_DSR != 0
    }

    /// The node through which replies go; zero: directly to the client.
    #[inline(always)]
    pub fn return_node(&self) -> Be32 {
        if self.is_dsr() { Be32::default() } else { self.entry() }
    }

    /// The flow as the traffic counters need it.
    #[inline(always)]
    pub fn with_key<'a>(&self, key: &'a FlowKey, backend_port: Be16) -> edges::Flow<'a> {
        edges::Flow {
            key,
            backend_port,
            dialled: self.dialled(),
            dialled_port: self.dialled_port(),
            entry: self.entry(),
        }
    }

    #[inline(always)]
    fn stamp(&self) -> Stamp {
        Stamp::from_word(self.stamp as u32)
    }
}

#[derive(Clone, Copy)]
#[repr(align(8))]
pub struct Admitted {
    /// The source port to show the backend.
    pub port: Be16,
    /// Whether the flow is confirmed, so that new flows do not evict it while it is active.
    pub confirmed: bool,
}

// Results of a claim, as bits of one word: BPF functions can return only scalars, and the compiler would copy the
// uninitialized parts of an enum with fields.
/// The key belonged to this flow already; the flow's state is in the low byte.
const OWNED: u32 = 1 << 8;
/// The key was free and belongs to this flow now.
const CLAIMED: u32 = 1 << 9;
/// The key belongs to another live flow.
const TAKEN: u32 = 1 << 10;
/// Both buckets are full of flows that cannot be evicted.
const FULL: u32 = 1 << 11;
const BUSY: u32 = 1 << 12;

impl<C: Client> ClientFlow<C> {
    /// Looks the flow up and records the packet. `None` if the flow is unknown or took a different path than before;
    /// nearly all packets are found here.
    #[inline(always)]
    pub fn lookup(&self, l4: &Transport) -> Option<Admitted> {
        self.lookup_port(self.client_port, l4).ok().flatten()
    }

    /// As [`Self::lookup`], for a flow that the backend sees under the source port `port`.
    #[inline(always)]
    pub fn lookup_port(&self, port: Be16, l4: &Transport) -> Result<Option<Admitted>, Reason> {
        let existing = if l4.is_syn() { None } else { self.entry_at(port)? };
        Ok(existing.filter(|flow| self.has_same_path(flow)).map(|flow| record_packet(&flow, port, l4)))
    }

    /// Inserts the flow of a SYN in the usual case: it has no alias, no flow with the same ends can be in the table, and
    /// its first bucket has a slot for it. `None`: nothing was changed, and [`Self::admit`] has to decide.
    #[inline(always)]
    pub fn open(&self, l4: &Transport) -> Option<Admitted> {
        if self.may_have_alias() {
            return None;
        }
        let key = self.key(self.client_port);
        let lock = Lock::try_take(FLOWS.get_ptr_mut(flows::hash(&key).buckets(mask()).0)?)?;
        // SAFETY: the lock is held, so no other CPU writes the bucket, and there is no other reference.
        let bucket = unsafe { &mut *lock.bucket };
        let now = now();
        let is_new = bucket.overflowed == 0 && !flows::contains_key(&bucket.ends, key.ends());
        let way = if is_new { flows::eviction_victim(bucket, now) } else { NONE };
        if way != NONE {
            self.write(bucket, way & 3, &key, l4, now);
        }
        lock.release();
        (way != NONE).then_some(Admitted::of(self.client_port, 0))
    }

    /// The flow as the table has it under this source port.
    #[inline(always)]
    fn entry_at(&self, port: Be16) -> Result<Option<FlowEntry>, Reason> {
        Ok(lookup(&self.key(port))?.filter(|flow| self.owns(flow)))
    }

    /// Claims a SNAT source port for a flow to an external backend. False if another flow to that backend has the port,
    /// or the table is full.
    ///
    /// The table's key has this node as the client; the real client's address is stored where other flows have the
    /// entry node's. If `scarce`, the port of a closed connection is reused as soon as late segments have passed, and
    /// that of an unconfirmed one after a moment; otherwise a small SYN flood could use up all ports.
    #[inline(always)]
    pub fn claim_snat_port(&self, l4: &Transport, port: Be16, scarce: bool) -> Result<bool, Reason> {
        let key = self.key(port);
        if self.lookup_port(port, l4)?.is_some() {
            return Ok(true);
        }
        let claim = locked(&key, |LockedSlot { bucket, way, found }| {
            let (way, now) = (way & 3, now());
            let stamp = Stamp::from_word(bucket.stamps[way]);
            let same = bucket.entry[way] == self.entry
                && bucket.dialled[way] == self.dialled
                && bucket.ports[way] == [self.dialled_port, self.client_port];
            let (over, half_open) = (!flows::is_live(stamp, now), flows::is_unconfirmed(stamp, now));
            let is_evictable = if scarce { over || half_open } else { over && !flows::is_in_time_wait(stamp, now) };
            if found && !same && !is_evictable {
                return TAKEN;
            }
            self.claim(LockedSlot { bucket, way, found: found && same }, &key, l4, false)
        });
        match claim {
            TAKEN | FULL => Ok(false),
            BUSY => Err(Reason::FlowTableBusy),
            _ => Ok(true),
        }
    }

    /// Whether the flow has this port by an earlier [`Self::claim_snat_port`].
    #[inline(always)]
    pub fn has(&self, port: Be16) -> bool {
        let flow = lookup(&self.key(port));
        flow.is_ok_and(|flow| flow.is_some_and(|flow| self.owns(&flow) && flow.entry() == self.entry))
    }

    /// The source port that the backend sees for this flow. `None` if the table does not know the flow.
    #[inline(always)]
    pub fn backend_side_port(&self) -> Option<Be16> {
        let existing = lookup(&self.key(self.client_port)).ok()?;
        if existing.is_some_and(|flow| self.owns(&flow)) {
            return Some(self.client_port);
        }
        if self.may_have_alias() { self.alias() } else { None }
    }

    /// The first attempt for this packet. A flow whose alias was evicted must be searched under its possible aliases
    /// before it claims a port: its own may have become free since, but the backend knows the flow only by the alias. A
    /// flow that has its own port needs no search, which might find the alias of an earlier connection.
    #[inline(always)]
    pub fn first_attempt(&self, l4: &Transport) -> u32 {
        let has_no_alias = !l4.is_syn() && self.may_have_alias() && self.alias().is_none();
        let may_be_forgotten = has_no_alias && matches!(self.entry_at(self.client_port), Ok(None));
        if may_be_forgotten { 1 } else { FIRST_CLAIM }
    }

    /// Inserts the flow into the table, so that its replies can be translated.
    ///
    /// Each call tries one source port. `None`: the flow was not found there, the port belongs to another flow, or both
    /// its buckets are full. The caller then tail-calls its program again with the next `tries`, so that the verifier
    /// explores only one attempt.
    #[inline(always)]
    pub fn admit(&self, l4: &Transport, tries: u32) -> Result<Option<Admitted>, Reason> {
        let port = self.candidate(tries % FIRST_CLAIM);
        let existing = if port == self.client_port || l4.is_syn() { None } else { self.entry_at(port)? };
        if let Some(flow) = &existing
            && self.has_same_path(flow)
        {
            self.store_alias(port);
            return Ok(Some(record_packet(flow, port, l4)));
        }
        if existing.is_none() && tries < FIRST_CLAIM {
            return Ok(None);
        }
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

    /// The client's own port, or the probe with this number. A known alias takes precedence over the own port: the flow
    /// that held that port may have ended since.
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

    #[inline(always)]
    fn admitted(&self, port: Be16, state: u8) -> Admitted {
        if port != self.client_port {
            self.store_alias(port);
        }
        Admitted::of(port, state)
    }

    #[inline(always)]
    fn count_claimed(&self, port: Be16, probe: u32, l4: &Transport) {
        if port != self.client_port && probe > 0 {
            metrics::reason(Reason::FlowAliased);
        } else if l4.is_tcp() && !l4.is_syn() {
            metrics::reason(Reason::FlowRecreated);
        }
    }

    #[inline(always)]
    fn may_have_alias(&self) -> bool {
        let Some(hint) = ALIAS_HINTS.get_ptr(self.hint_index()) else { return false };
        // SAFETY: a checked lookup; the word is written whole.
        let used = unsafe { *hint };
        used != 0 && (jiffies() as u32 | 1).wrapping_sub(used) < ALIAS_IDLE
    }

    #[inline(always)]
    fn hint_index(&self) -> u32 {
        hint_index(FlowHash::of(self.client.hint(), self.client_port, self.dialled, self.dialled_port))
    }

    #[inline(always)]
    fn alias(&self) -> Option<Be16> {
        // SAFETY: read at once; a torn or replaced port is checked against the flow table.
        Some(unsafe { ALIASES.get(self.alias_key()) }?.port)
    }

    // Candidate ports, in 1024..=65535. They depend on the flow alone, so a flow whose alias was evicted finds
    // its port again. If one happens to be the flow's own port, the table refuses it.
    #[inline(always)]
    fn probe(&self, probe: u16) -> Be16 {
        let start = FlowHash::of(self.dialled, self.dialled_port, self.client.hint(), self.client_port).slot() as u16;
        Be16::new(1024 + start.wrapping_add(probe.wrapping_mul(7919)) % 64_512)
    }

    // If the alias cannot be stored, the flow finds its port again by the same probes.
    #[inline(always)]
    fn store_alias(&self, port: Be16) {
        if self.alias() != Some(port) {
            let _ = ALIASES.insert(self.alias_key(), Alias { port, pad: 0 }, BPF_ANY as u64);
        }
        if let Some(hint) = ALIAS_HINTS.get_ptr_mut(self.hint_index()) {
            // SAFETY: a checked lookup; concurrent writes store equally valid values.
            unsafe { *hint = jiffies() as u32 | 1 };
        }
    }

    /// Assigns the key to this flow, unless another flow has it. With `is_patient`, a closed connection keeps the key
    /// during TIME-WAIT, because the backend might reject a new connection from that port.
    #[inline(always)]
    fn claim(&self, slot: LockedSlot<'_>, key: &FlowKey, l4: &Transport, is_patient: bool) -> u32 {
        let LockedSlot { bucket, way, found } = slot;
        let (way, now) = (way & 3, now()); // always true, but the verifier needs to see it
        if found {
            let stamp = Stamp::from_word(bucket.stamps[way]);
            if bucket.dialled[way] == self.dialled && bucket.ports[way] == [self.dialled_port, self.client_port] {
                let state = flows::after_client_packet(stamp.state(), l4) & !FLOW_DSR | self.dsr_bit();
                bucket.entry[way] = self.entry; // may change during a connection; replies must follow
                bucket.stamps[way] = Stamp::new(now, state).word();
                return OWNED | state as u32;
            }
            if flows::is_live(stamp, now) || is_patient && flows::is_in_time_wait(stamp, now) {
                return TAKEN;
            }
        }
        self.write(bucket, way, key, l4, now);
        CLAIMED
    }

    #[inline(always)]
    fn write(&self, bucket: &mut FlowBucket, way: usize, key: &FlowKey, l4: &Transport, now: u32) {
        bucket.ends[way] = key.ends();
        bucket.backend[way] = self.backend;
        bucket.stamps[way] = Stamp::new(now, flows::initial_state(l4) | self.dsr_bit()).word();
        bucket.dialled[way] = self.dialled;
        bucket.entry[way] = self.entry;
        bucket.ports[way] = [self.dialled_port, self.client_port];
    }

    /// The DSR bit of the flow's state.
    #[inline(always)]
    fn dsr_bit(&self) -> u8 {
        self.direct as u8 * FLOW_DSR
    }

    #[inline(always)]
    fn owns(&self, flow: &FlowEntry) -> bool {
        let address = flow.dialled().raw() ^ self.dialled.raw();
        let ports = (flow.dialled_port().raw() ^ self.dialled_port.raw())
            | (flow.original_port().raw() ^ self.client_port.raw());
        address | ports as u32 == 0
    }

    /// Whether packets arrive by the same path as before, so that the stored return path is still valid.
    #[inline(always)]
    fn has_same_path(&self, flow: &FlowEntry) -> bool {
        flow.entry() == self.entry && flow.stamp().state() & FLOW_DSR == self.dsr_bit()
    }

    #[inline(always)]
    fn key(&self, port: Be16) -> FlowKey {
        self.client.key(port, self.backend, self.backend_port, self.proto)
    }

    /// Written field by field: the compiler would join neighbouring fields into longer words, and the verifier
    /// requires aligned access to the stack.
    #[inline(always)]
    fn alias_key(&self) -> AliasKey {
        let mut key = AliasKey::default();
        // SAFETY: fields of a value that lives here.
        unsafe {
            (&raw mut key.client).write_volatile(self.client.hint());
            (&raw mut key.dialled).write_volatile(self.dialled);
            (&raw mut key.backend).write_volatile(self.backend);
            (&raw mut key.client_port).write_volatile(self.client_port);
            (&raw mut key.dialled_port).write_volatile(self.dialled_port);
            (&raw mut key.backend_port).write_volatile(self.backend_port);
            (&raw mut key.proto).write_volatile(self.proto);
        }
        key
    }
}

/// Locks the flow's bucket and claims its key. Returns one of the words above.
#[inline(always)]
fn claim<C: Client>(forward: &ClientFlow<C>, key: &FlowKey, l4: &Transport, is_patient: bool) -> u32 {
    locked(key, |slot| forward.claim(slot, key, l4, is_patient))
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

/// The flow that a backend's packet is a reply of; `node` says whether the backend is in the node's own
/// network namespace. Backends also talk to clients that dialled them directly, so a flow that has ended must
/// not claim a packet which may start something new.
#[inline(always)]
pub fn lookup_reply(node: bool, key: FlowKey, l4: &Transport) -> Result<Option<FlowEntry>, Reason> {
    let Some(flow) = lookup(&key)? else { return Ok(None) };
    // A TCP flow counts until a SYN starts another connection: its last segments may be retransmitted, and a
    // reset that the receiver ignores ends nothing. For UDP, no packet marks a new flow.
    let may_be_another = l4.flags & TCP_SYN != 0 || node && !l4.is_tcp();
    if may_be_another && !flows::is_live(flow.stamp(), now()) {
        flow.touch(0);
        return Ok(None);
    }
    flow.touch(flows::after_backend_packet(flow.stamp().state(), l4));
    if l4.is_tcp() && l4.flags & TCP_RST != 0 {
        metrics::backend_reset(key.backend, port_of_instance(l4, &flow));
    }
    // An established connection that was inserted again has not been replied to either.
    let is_handshake = !l4.is_tcp() || l4.flags & (TCP_SYN | TCP_RST) != 0;
    if flow.stamp().state() & FLOW_REPLIED == 0 && is_handshake && edges::is_enabled() {
        flow.with_key(&key, l4.src_port).count_first_reply(l4.flags & TCP_RST != 0);
    }
    Ok(Some(flow))
}

/// The port under which the backend's resets are counted: none if it serves every port. Otherwise a port scan would
/// evict the counters of other instances.
#[inline(always)]
fn port_of_instance(reply: &Transport, flow: &FlowEntry) -> Be16 {
    let dialled = VipKey { addr: flow.dialled(), port: flow.dialled_port(), proto: reply.proto, pad: 0 };
    match lookup::frontend(&dialled) {
        Some(vip) if vip.flags & VIP_WILDCARD_PORT != 0 => Be16::default(),
        _ => reply.src_port,
    }
}

/// Starts to load what [`ClientFlow::open`] reads into the CPU's cache. BPF has no instruction for that, but the CPU goes
/// on behind a load whose value nothing uses. `dialled` is the hash of the flow as its client sees it.
#[inline(always)]
pub fn prefetch(key: &FlowKey, dialled: FlowHash) {
    if let Some(bucket) = FLOWS.get_ptr_mut(flows::hash(key).buckets(mask()).0) {
        // SAFETY: a checked lookup.
        unsafe { (&raw const (*bucket).stamps[0]).read_volatile() };
        read_sequence(bucket); // in the other cache line
    }
    if let Some(hint) = ALIAS_HINTS.get_ptr(hint_index(dialled)) {
        // SAFETY: a checked lookup.
        unsafe { hint.read_volatile() };
    }
}

#[inline(always)]
const fn hint_index(dialled: FlowHash) -> u32 {
    dialled.bucket() & (abi::maps::ALIAS_HINTS_MAX - 1)
}

/// A consistent copy of the flow with this key.
#[inline(always)]
pub fn lookup(key: &FlowKey) -> Result<Option<FlowEntry>, Reason> {
    let (mut index, second) = flows::hash(key).buckets(mask());
    let mut attempt = 0;
    while attempt < LOCK_ATTEMPTS {
        let Some(bucket) = FLOWS.get_ptr_mut(index) else { return Ok(None) };
        let before = read_sequence(bucket);
        if before & 1 == 0 {
            barrier::between_loads();
            match read(bucket, index, key) {
                Some(flow) if is_unchanged(bucket, before) => return Ok(Some(flow)),
                Some(_) => {}
                // SAFETY: a checked lookup.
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
    // SAFETY: a checked lookup; the word is written whole.
    unsafe { (&raw const (*bucket).sequence).read_volatile() }
}

/// Reads a flow that may be changing. Valid only if the bucket's sequence number is the same afterwards.
#[inline(always)]
fn read(bucket: *mut FlowBucket, index: u32, key: &FlowKey) -> Option<FlowEntry> {
    let mut way = 0;
    while way < flows::WAYS {
        // SAFETY: a checked lookup; `way` is a slot of the bucket; every bit pattern is a value.
        unsafe {
            let ends = (&raw const (*bucket).ends[way]).read_volatile();
            if ends == key.ends() {
                let backend = (&raw const (*bucket).backend[way]).read_volatile();
                let stamp = Stamp::from_word((&raw const (*bucket).stamps[way]).read_volatile());
                if flows::matches(key, ends, backend, stamp) {
                    let dialled = (&raw const (*bucket).dialled[way]).read_volatile();
                    let entry = (&raw const (*bucket).entry[way]).read_volatile();
                    let ports = (&raw const (*bucket).ports[way]).read_volatile();
                    return Some(FlowEntry::new(index << 2 | way as u32, stamp, dialled, entry, ports));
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
    found: bool,
}

/// Runs `work` on the flow's slot while this CPU has it locked.
///
/// The first bucket stays locked throughout, so no two CPUs can enter the same flow. The second is locked
/// only while the first is held, with a limited number of attempts, so there is no deadlock.
#[inline(always)]
fn locked(key: &FlowKey, work: impl Fn(LockedSlot<'_>) -> u32) -> u32 {
    let (first, second) = flows::hash(key).buckets(mask());
    let Some(first) = Lock::take(first) else { return BUSY };
    // SAFETY: the lock is held, so no other CPU writes the bucket, and there is no other reference.
    let bucket = unsafe { &mut *first.bucket };
    let (own, spare) = find_slots(bucket, key);
    let done = if own == NONE && (spare == NONE || bucket.overflowed != 0) {
        match Lock::take(second) {
            Some(second) => {
                let done = in_either_bucket(key, bucket, spare, &second, work);
                second.release();
                done
            }
            None => BUSY,
        }
    } else {
        work(LockedSlot { bucket, way: if own == NONE { spare } else { own }, found: own != NONE })
    };
    first.release();
    done
}

/// The flow's own slot in a locked bucket, and the one that it may take. Both numbers pass through the bucket's memory:
/// otherwise the verifier would track how each was computed, and explore all later code once per case.
#[inline(always)]
fn find_slots(bucket: &mut FlowBucket, key: &FlowKey) -> (usize, usize) {
    let places = flows::find(bucket, key) | flows::eviction_victim(bucket, now()) << 4;
    let scratch = &raw mut bucket.pad[0];
    // SAFETY: a field of the bucket, which this CPU holds.
    let places = unsafe {
        scratch.write_volatile(places as u32);
        scratch.read_volatile() as usize
    };
    (places & 7, places >> 4 & 7)
}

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
    if own == NONE && spare != NONE {
        return work(LockedSlot { bucket: first, way: spare, found: false });
    }
    let spare = victim;
    if own == NONE && spare == NONE {
        return FULL;
    }
    if own == NONE {
        first.overflowed = 1;
    }
    work(LockedSlot { bucket, way: if own == NONE { spare } else { own }, found: own != NONE })
}

struct Lock {
    bucket: *mut FlowBucket,
    sequence: u32,
}

impl Lock {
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
        // SAFETY: a checked lookup; an aligned word.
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

/// Replaces `old` by `new`; false if the word was not `old`.
///
/// # Safety
/// It is an aligned word of a bucket that came from a checked lookup.
#[inline(always)]
unsafe fn exchange(slot: *mut u32, old: u32, new: u32) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe { atomic_cxchg::<u32, { AtomicOrdering::SeqCst }, { AtomicOrdering::SeqCst }>(slot, old, new).1 }
}

#[inline(always)]
fn mask() -> u32 {
    // SAFETY: a global of this object, set by the loader.
    unsafe { core::ptr::read_volatile(&raw const FLOW_MASK) }
}

/// A stamp's time unit is 2 to the power of this many jiffies. The loader sets it according to the kernel's tick.
#[unsafe(no_mangle)]
static UNIT_BITS: u32 = 8;

/// The current time in units of a stamp.
#[inline(always)]
pub fn now() -> u32 {
    // SAFETY: a global of this object, set by the loader.
    Stamp::time(jiffies(), unsafe { core::ptr::read_volatile(&raw const UNIT_BITS) })
}

/// The kernel's jiffies: nearly free to read, while a clock costs as much as a hash lookup.
#[inline(always)]
fn jiffies() -> u64 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_jiffies64() }
}

impl Client for Digest {
    #[inline(always)]
    fn key(self, port: abi::Be16, backend: Be32, backend_port: abi::Be16, proto: u8) -> abi::FlowKey {
        self.flow(port, backend, backend_port, proto)
    }

    #[inline(always)]
    fn hint(self) -> Be32 {
        Be32::from_raw(self.word() as u32)
    }
}
