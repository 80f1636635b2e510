//! The flow table of the backend's node, shared by all CPUs: it tells how replies get back to the client.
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
//! compare-and-exchange, which is a full barrier, and add one when they are done. [`order`] has the other
//! barriers, and why they are enough.
//!
//! The kernel runs a program to its end on one CPU with bottom halves off, so a writer holds a bucket for
//! some tens of nanoseconds. If a bucket stays locked for [`TURNS`] looks, because a virtual CPU was
//! descheduled, the packet is dropped and counted.
//!
//! **Only new flows, and flows that arrive by another way, take a lock.** For a known flow, a packet changes
//! only one word, the stamp, by compare-and-exchange. If another CPU is faster, the update is left to the
//! flow's next packet.

use core::intrinsics::{AtomicOrdering, atomic_cxchg};

use abi::{Alias, AliasKey, Be16, Be32, FLOW_DSR, FlowBucket, FlowKey, Reason, Stamp, VIP_WILDCARD_PORT, VipKey};
use aya_ebpf::{bindings::BPF_ANY, helpers::bpf_jiffies64};
use packet::{
    FlowHash, TCP_RST, TCP_SYN, Transport,
    flows::{self, NONE},
};

use crate::{
    count,
    maps::{ALIAS_HINTS, ALIASES, FLOWS},
    near, order,
};

/// Last index of the table's buckets, whose number is a power of two. The loader sets it to the map's real
/// size.
#[unsafe(no_mangle)]
static FLOW_MASK: u32 = 0xffff;

/// How often a bucket that another CPU is writing is looked at before giving up.
const TURNS: u64 = 4;
/// Idle time after which aliases are no longer looked up, in jiffies: one day at the fastest tick.
const ALIAS_IDLE: u32 = 86_400_000;
/// How many other source ports are tried for a flow whose own is taken. Even for a client with 2,000 live
/// flows to one backend, only one collision in a million finds none of them free.
const PROBES: u32 = 4;
/// The first of [`Forward::admit`]'s tries that claims a port. Those before it only look for the flow.
const CLAIMS: u32 = PROBES + 1;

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
pub struct Forward<C = Be32> {
    pub client: C,
    pub client_port: Be16,
    pub dialled: Be32,
    pub dialled_port: Be16,
    pub backend: Be32,
    pub backend_port: Be16,
    /// The node that the packet came in by; zero when that is this node.
    pub entry: Be32,
    /// Replies go straight to the client.
    pub direct: bool,
    pub proto: u8,
}

/// A flow as the table has it. Stored as 8-byte words, the only unit in which the verifier lets a program
/// copy its stack.
#[derive(Clone, Copy)]
pub struct Known {
    /// The dialled address, then the entry node's, in memory order.
    addresses: u64,
    /// The dialled port, then the client's own, in memory order.
    ports: u64,
    /// The [`Stamp`] in the low half; the flow's place in the table in the high half: bucket index and which of
    /// four.
    stamp: u64,
}

impl Known {
    #[inline(always)]
    fn new(place: u32, stamp: Stamp, dialled: Be32, entry: Be32, [dialled_port, original_port]: [Be16; 2]) -> Self {
        Self {
            addresses: dialled.raw() as u64 | (entry.raw() as u64) << 32,
            ports: dialled_port.raw() as u64 | (original_port.raw() as u64) << 16,
            stamp: stamp.word() as u64 | (place as u64) << 32,
        }
    }

    /// Records that the flow has had a packet and is in this state now. Written once per unit of time, unless the
    /// state changes.
    #[inline(always)]
    fn note(&self, state: u8) {
        let (held, stamp, place) = (self.stamp(), Stamp::new(now(), state), (self.stamp >> 32) as u32);
        if held != stamp
            && let Some(bucket) = FLOWS.get_ptr_mut(place >> 2)
        {
            // SAFETY: a checked lookup, and one of four places, told to the verifier; an aligned word.
            unsafe { exchange(&raw mut (*bucket).stamps[place as usize & 3], held.word(), stamp.word()) };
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

    /// Whether replies go straight to the client.
    #[inline(always)]
    pub fn is_direct(&self) -> bool {
        self.stamp().state() & FLOW_DSR != 0
    }

    /// The node through which replies go; zero: straight to the client.
    #[inline(always)]
    pub fn way_back(&self) -> Be32 {
        if self.is_direct() { Be32::default() } else { self.entry() }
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

// Results of a claim, as bits of one word: BPF functions can return nothing else, and of an enum with fields
// the compiler would copy uninitialized parts.
/// The key belonged to this flow already; the flow's state is in the low byte.
const HELD: u32 = 1 << 8;
/// The key was free and belongs to this flow now.
const WON: u32 = 1 << 9;
/// The key belongs to another live flow.
const TAKEN: u32 = 1 << 10;
/// Both buckets are full of flows that cannot be evicted.
const REFUSED: u32 = 1 << 11;
const BUSY: u32 = 1 << 12;

impl<C: Client> Forward<C> {
    /// Looks the flow up and records the packet. None if the flow is unknown or came another way than before;
    /// nearly all packets are found here.
    #[inline(always)]
    pub fn known(&self, l4: &Transport) -> Option<Admitted> {
        self.known_by(self.client_port, l4).ok().flatten()
    }

    /// As [`Self::known`], for a flow that the backend sees under the source port `port`.
    #[inline(always)]
    pub fn known_by(&self, port: Be16, l4: &Transport) -> Result<Option<Admitted>, Reason> {
        let held = if l4.is_syn() { None } else { self.held_at(port)? };
        Ok(held.filter(|flow| self.comes_as_before(flow)).map(|flow| go_on(&flow, port, l4)))
    }

    /// The flow as the table has it under this source port.
    #[inline(always)]
    fn held_at(&self, port: Be16) -> Result<Option<Known>, Reason> {
        Ok(lookup(&self.key(port))?.filter(|flow| self.owns(flow)))
    }

    /// Claims a source port of this node for a flow to a backend outside the mesh. False if another flow to that
    /// backend has the port, or the table is full.
    ///
    /// The table's key has this node as the client; the real client's address is stored where other flows have
    /// the entry node's. If `scarce`, the port of an ended connection is reused as soon as late segments have
    /// passed, and that of an unconfirmed one after a moment; otherwise a few strangers' SYNs could use up all
    /// ports.
    #[inline(always)]
    pub fn hold(&self, l4: &Transport, port: Be16, scarce: bool) -> Result<bool, Reason> {
        let key = self.key(port);
        if self.known_by(port, l4)?.is_some() {
            return Ok(true);
        }
        let claim = locked(&key, |Place { bucket, way, found }| {
            let (way, now) = (way & 3, now());
            let stamp = Stamp::from_word(bucket.stamps[way]);
            let same = bucket.entry[way] == self.entry
                && bucket.dialled[way] == self.dialled
                && bucket.ports[way] == [self.dialled_port, self.client_port];
            let (over, half_open) = (!flows::is_live(stamp, now), flows::is_unconfirmed(stamp, now));
            let gives_way = if scarce { over || half_open } else { over && !flows::is_in_time_wait(stamp, now) };
            if found && !same && !gives_way {
                return TAKEN;
            }
            self.claim(Place { bucket, way, found: found && same }, &key, l4, false)
        });
        match claim {
            TAKEN | REFUSED => Ok(false),
            BUSY => Err(Reason::FlowTableBusy),
            _ => Ok(true),
        }
    }

    /// Whether the flow has this port by an earlier [`Self::hold`].
    #[inline(always)]
    pub fn has(&self, port: Be16) -> bool {
        let flow = lookup(&self.key(port));
        flow.is_ok_and(|flow| flow.is_some_and(|flow| self.owns(&flow) && flow.entry() == self.entry))
    }

    /// The source port that the backend sees for this flow. None if the table does not know the flow.
    #[inline(always)]
    pub fn seen_port(&self) -> Option<Be16> {
        let held = lookup(&self.key(self.client_port)).ok()?;
        if held.is_some_and(|flow| self.owns(&flow)) {
            return Some(self.client_port);
        }
        if self.may_have_alias() { self.alias() } else { None }
    }

    /// The first try for this packet. A flow whose alias was forgotten must be found under it before it claims
    /// a port: its own may have become free since, but the backend knows the flow only by the alias. A flow that
    /// has its own port needs no search, which might find the alias of an earlier connection.
    #[inline(always)]
    pub fn first_try(&self, l4: &Transport) -> u32 {
        let has_no_alias = !l4.is_syn() && self.may_have_alias() && self.alias().is_none();
        let may_be_forgotten = has_no_alias && matches!(self.held_at(self.client_port), Ok(None));
        if may_be_forgotten { 1 } else { CLAIMS }
    }

    /// Enters the flow into the table, so that its replies get back.
    ///
    /// Each call tries one source port. None: the flow was not found there, the port belongs to another flow, or
    /// both its buckets are full. The caller then tail-calls its program again with the next `tries`, so that the
    /// verifier walks through one try only and not through all.
    #[inline(always)]
    pub fn admit(&self, l4: &Transport, tries: u32) -> Result<Option<Admitted>, Reason> {
        let port = self.candidate(tries % CLAIMS);
        let held = if port == self.client_port || l4.is_syn() { None } else { self.held_at(port)? };
        if let Some(flow) = &held
            && self.comes_as_before(flow)
        {
            self.remember_alias(port);
            return Ok(Some(go_on(flow, port, l4)));
        }
        if held.is_none() && tries < CLAIMS {
            return Ok(None);
        }
        let may_go_on = tries < CLAIMS + PROBES;
        let claim = claim(self, &self.key(port), l4, may_go_on);
        if claim & HELD != 0 {
            return Ok(Some(self.admitted(port, claim as u8)));
        }
        match claim {
            WON => {
                self.count_won(port, tries % CLAIMS, l4);
                Ok(Some(self.admitted(port, 0)))
            }
            TAKEN | REFUSED if may_go_on => Ok(None),
            TAKEN => Err(Reason::AliasExhausted),
            BUSY => Err(Reason::FlowTableBusy),
            _ => Err(Reason::FlowTableFull),
        }
    }

    /// The client's own port, or the probe with this number. A known alias goes before the own port: the flow that
    /// held that may have ended since.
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
            self.remember_alias(port);
        }
        Admitted::of(port, state)
    }

    #[inline(always)]
    fn count_won(&self, port: Be16, probe: u32, l4: &Transport) {
        if port != self.client_port && probe > 0 {
            count::reason(Reason::FlowAliased);
        } else if l4.is_tcp() && !l4.is_syn() {
            count::reason(Reason::FlowRecreated);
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
        let hash = FlowHash::of(self.client.hint(), self.client_port, self.dialled, self.dialled_port);
        hash.bucket() & (abi::maps::ALIAS_HINTS_MAX - 1)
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
    fn remember_alias(&self, port: Be16) {
        if self.alias() != Some(port) {
            let _ = ALIASES.insert(self.alias_key(), Alias { port, pad: 0 }, BPF_ANY as u64);
        }
        if let Some(hint) = ALIAS_HINTS.get_ptr_mut(self.hint_index()) {
            // SAFETY: a checked lookup; any CPU's value is right.
            unsafe { *hint = jiffies() as u32 | 1 };
        }
    }

    /// Gives the key to this flow, or says that another one has it. With `is_patient`, a closed connection keeps
    /// the key for as long as the backend may remember it (TIME-WAIT), as it might refuse a new connection from
    /// that port.
    #[inline(always)]
    fn claim(&self, place: Place<'_>, key: &FlowKey, l4: &Transport, is_patient: bool) -> u32 {
        let Place { bucket, way, found } = place;
        let (way, now) = (way & 3, now()); // always true, but the verifier needs to see it
        if found {
            let stamp = Stamp::from_word(bucket.stamps[way]);
            if bucket.dialled[way] == self.dialled && bucket.ports[way] == [self.dialled_port, self.client_port] {
                let state = flows::after_client_packet(stamp.state(), l4) & !FLOW_DSR | self.way_back();
                bucket.entry[way] = self.entry; // may change during a connection; replies must follow
                bucket.stamps[way] = Stamp::new(now, state).word();
                return HELD | state as u32;
            }
            if flows::is_live(stamp, now) || is_patient && flows::is_in_time_wait(stamp, now) {
                return TAKEN;
            }
        }
        self.write(bucket, way, key, l4, now);
        WON
    }

    #[inline(always)]
    fn write(&self, bucket: &mut FlowBucket, way: usize, key: &FlowKey, l4: &Transport, now: u32) {
        bucket.ends[way] = key.ends();
        bucket.backend[way] = self.backend;
        bucket.stamps[way] = Stamp::new(now, flows::initial_state(l4) | self.way_back()).word();
        bucket.dialled[way] = self.dialled;
        bucket.entry[way] = self.entry;
        bucket.ports[way] = [self.dialled_port, self.client_port];
    }

    /// The bit of the flow's state that says whether replies go straight to the client.
    #[inline(always)]
    fn way_back(&self) -> u8 {
        self.direct as u8 * FLOW_DSR
    }

    #[inline(always)]
    fn owns(&self, flow: &Known) -> bool {
        let address = flow.dialled().raw() ^ self.dialled.raw();
        let ports = (flow.dialled_port().raw() ^ self.dialled_port.raw())
            | (flow.original_port().raw() ^ self.client_port.raw());
        address | ports as u32 == 0
    }

    /// Whether packets arrive by the same way as before, so that the table's data on replies is still right.
    #[inline(always)]
    fn comes_as_before(&self, flow: &Known) -> bool {
        flow.entry() == self.entry && flow.stamp().state() & FLOW_DSR == self.way_back()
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
fn claim<C: Client>(forward: &Forward<C>, key: &FlowKey, l4: &Transport, is_patient: bool) -> u32 {
    locked(key, |place| forward.claim(place, key, l4, is_patient))
}

/// Records a further packet of a flow that the backend sees under the source port `port`.
#[inline(always)]
fn go_on(flow: &Known, port: Be16, l4: &Transport) -> Admitted {
    let state = flows::after_client_packet(flow.stamp().state(), l4);
    flow.note(state);
    Admitted::of(port, state)
}

impl Admitted {
    #[inline(always)]
    fn of(port: Be16, state: u8) -> Self {
        Self { port, confirmed: state & abi::FLOW_CONFIRMED != 0 }
    }
}

/// As [`of_reply`], for a backend in the node's own network namespace.
#[inline(always)]
pub fn of_live_reply(key: FlowKey, l4: &Transport) -> Result<Option<Known>, Reason> {
    of_reply(true, key, l4)
}

/// The flow that a backend's packet is a reply of; `node` says whether the backend is in the node's own
/// network namespace. Backends also talk to clients that dialled them directly, so a flow that has ended must
/// not claim a packet which may start something new.
#[inline(always)]
pub fn of_reply(node: bool, key: FlowKey, l4: &Transport) -> Result<Option<Known>, Reason> {
    let Some(flow) = lookup(&key)? else { return Ok(None) };
    // A TCP flow counts until a SYN starts another connection: its last segments may be retransmitted, and a
    // reset that the receiver ignores ends nothing. For UDP, no packet marks a new flow.
    let may_be_another = l4.flags & TCP_SYN != 0 || node && !l4.is_tcp();
    if may_be_another && !flows::is_live(flow.stamp(), now()) {
        flow.note(0);
        return Ok(None);
    }
    flow.note(flows::after_backend_packet(flow.stamp().state(), l4));
    if l4.is_tcp() && l4.flags & TCP_RST != 0 {
        count::reset_by(key.backend, port_of_instance(&key, &flow));
    }
    Ok(Some(flow))
}

/// The port by which the flow's backend is known: none if it serves every port. Otherwise somebody who tries all of them
/// would push out the counts of other instances.
#[inline(always)]
fn port_of_instance(key: &FlowKey, flow: &Known) -> Be16 {
    let dialled = VipKey { addr: flow.dialled(), port: flow.dialled_port(), proto: key.proto, pad: 0 };
    match near::frontend(&dialled) {
        Some(vip) if vip.flags & VIP_WILDCARD_PORT != 0 => Be16::default(),
        _ => key.backend_port,
    }
}

/// A consistent copy of the flow with this key.
#[inline(always)]
pub fn lookup(key: &FlowKey) -> Result<Option<Known>, Reason> {
    let (mut index, second) = flows::hash(key).buckets(mask());
    let mut turn = 0;
    while turn < TURNS {
        let Some(bucket) = FLOWS.get_ptr_mut(index) else { return Ok(None) };
        let before = read_sequence(bucket);
        if before & 1 == 0 {
            order::between_loads();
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
        turn += 1;
    }
    Err(Reason::FlowTableBusy)
}

/// Whether no writer has touched the bucket since it had this sequence number.
#[inline(always)]
fn is_unchanged(bucket: *mut FlowBucket, sequence: u32) -> bool {
    order::between_loads();
    read_sequence(bucket) == sequence
}

#[inline(always)]
fn read_sequence(bucket: *mut FlowBucket) -> u32 {
    // SAFETY: a checked lookup; the word is written whole.
    unsafe { (&raw const (*bucket).sequence).read_volatile() }
}

/// Reads a flow that may be changing. Valid only if the bucket's sequence number is the same afterwards.
#[inline(always)]
fn read(bucket: *mut FlowBucket, index: u32, key: &FlowKey) -> Option<Known> {
    let mut way = 0;
    while way < flows::WAYS {
        // SAFETY: a checked lookup; `way` is a place of the bucket; every bit pattern is a value.
        unsafe {
            let ends = (&raw const (*bucket).ends[way]).read_volatile();
            if ends == key.ends() {
                let backend = (&raw const (*bucket).backend[way]).read_volatile();
                let stamp = Stamp::from_word((&raw const (*bucket).stamps[way]).read_volatile());
                if flows::matches(key, ends, backend, stamp) {
                    let dialled = (&raw const (*bucket).dialled[way]).read_volatile();
                    let entry = (&raw const (*bucket).entry[way]).read_volatile();
                    let ports = (&raw const (*bucket).ports[way]).read_volatile();
                    return Some(Known::new(index << 2 | way as u32, stamp, dialled, entry, ports));
                }
            }
        }
        way += 1;
    }
    None
}

/// A place in a bucket that this CPU has locked: the flow's own, or one that the flow may take.
struct Place<'a> {
    bucket: &'a mut FlowBucket,
    way: usize,
    found: bool,
}

/// Runs `work` on the flow's place while this CPU has it locked.
///
/// The first bucket stays locked throughout, so no two CPUs can enter the same flow. The second is locked
/// only while the first is held, with a limited number of attempts, so there is no deadlock.
#[inline(always)]
fn locked(key: &FlowKey, work: impl Fn(Place<'_>) -> u32) -> u32 {
    let (first, second) = flows::hash(key).buckets(mask());
    let Some(first) = Lock::take(first) else { return BUSY };
    // SAFETY: held: no other CPU writes it, and nobody here has another reference.
    let bucket = unsafe { &mut *first.bucket };
    let (own, spare) = places(bucket, key);
    let done = if own == NONE && (spare == NONE || bucket.overflowed != 0) {
        match Lock::take(second) {
            Some(second) => {
                let done = in_either(key, bucket, spare, &second, work);
                second.release();
                done
            }
            None => BUSY,
        }
    } else {
        work(Place { bucket, way: if own == NONE { spare } else { own }, found: own != NONE })
    };
    first.release();
    done
}

/// The flow's own place in a locked bucket, and the one that it may take. Both numbers pass through the
/// bucket's memory: otherwise the verifier would track how each came about, and walk through all later code
/// once per case.
#[inline(always)]
fn places(bucket: &mut FlowBucket, key: &FlowKey) -> (usize, usize) {
    let places = flows::find(bucket, key) | flows::eviction_victim(bucket, now()) << 4;
    let note = &raw mut bucket.pad[0];
    // SAFETY: a field of the bucket, which this CPU holds.
    let places = unsafe {
        note.write_volatile(places as u32);
        note.read_volatile() as usize
    };
    (places & 7, places >> 4 & 7)
}

#[inline(always)]
fn in_either(
    key: &FlowKey,
    first: &mut FlowBucket,
    spare: usize,
    second: &Lock,
    work: impl Fn(Place<'_>) -> u32,
) -> u32 {
    // SAFETY: as in `locked`; another bucket than the first.
    let bucket = unsafe { &mut *second.bucket };
    let (own, room) = places(bucket, key);
    if own == NONE && spare != NONE {
        return work(Place { bucket: first, way: spare, found: false });
    }
    let spare = room;
    if own == NONE && spare == NONE {
        return REFUSED;
    }
    if own == NONE {
        first.overflowed = 1;
    }
    work(Place { bucket, way: if own == NONE { spare } else { own }, found: own != NONE })
}

struct Lock {
    bucket: *mut FlowBucket,
    sequence: u32,
}

impl Lock {
    #[inline(always)]
    fn take(index: u32) -> Option<Self> {
        let bucket = FLOWS.get_ptr_mut(index)?;
        let mut turn = 0;
        while turn < TURNS {
            let sequence = read_sequence(bucket);
            // SAFETY: a checked lookup; an aligned word.
            if unsafe { exchange(&raw mut (*bucket).sequence, sequence & !1, sequence | 1) } {
                return Some(Self { bucket, sequence: sequence | 1 });
            }
            turn += 1;
        }
        None
    }

    #[inline(always)]
    fn release(self) {
        order::before_publish();
        // SAFETY: as in `take`; this CPU holds it.
        unsafe { (&raw mut (*self.bucket).sequence).write_volatile(self.sequence.wrapping_add(1)) };
    }
}

/// Replaces `old` by `new`; false if the word was not `old`.
///
/// # Safety
/// It is an aligned word of a bucket that came from a checked lookup.
#[inline(always)]
unsafe fn exchange(place: *mut u32, old: u32, new: u32) -> bool {
    // SAFETY: the caller's.
    unsafe { atomic_cxchg::<u32, { AtomicOrdering::SeqCst }, { AtomicOrdering::SeqCst }>(place, old, new).1 }
}

#[inline(always)]
fn mask() -> u32 {
    // SAFETY: a static of this object, read as the loader left it.
    unsafe { core::ptr::read_volatile(&raw const FLOW_MASK) }
}

/// A stamp's unit of time is 2 to the power of this many jiffies. The loader sets it according to the
/// kernel's tick.
#[unsafe(no_mangle)]
static UNIT_BITS: u32 = 8;

/// The current time in units of a stamp.
#[inline(always)]
pub fn now() -> u32 {
    // SAFETY: a static of this object, read as the loader left it.
    Stamp::time(jiffies(), unsafe { core::ptr::read_volatile(&raw const UNIT_BITS) })
}

/// The kernel's jiffies: free to read, while a clock costs as much as a hash lookup.
#[inline(always)]
fn jiffies() -> u64 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_jiffies64() }
}
