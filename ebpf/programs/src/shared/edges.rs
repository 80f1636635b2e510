//! The traffic counters of edges: who has called which service and instance. Also counts what only the packet path
//! sees, which happens at most once for a flow that works; `sock::traffic` counts the rest.

use crate::shared::{
    lookup,
    maps::{BLOCKS, OTHER_TRAFFIC, TRAFFIC, UPLINK},
};
use abi::{
    Be16, Be32, FlowKey, Latency, Reason, TrafficCounters, TrafficKey, VIP_CLUSTER_IP, VIP_WILDCARD_PORT, VipKey,
    VipValue, block_of,
    traffic::{CALLER_ADDRESS, CALLER_OUTSIDE, Counting, LATENCY_OCTAVES},
};
use aya_ebpf::bindings::BPF_NOEXIST;
use core::intrinsics::{AtomicOrdering, atomic_xadd};

/// A [`Counting`]. The loader sets it.
#[unsafe(no_mangle)]
static COUNTING: u32 = Counting::Packets as u32;

/// The value of a new entry, which is too large for the stack.
// SAFETY: plain integers: all zeroes is valid.
static ZEROES: TrafficCounters = unsafe { core::mem::zeroed() };

#[inline(always)]
fn counting() -> u32 {
    // SAFETY: a global of this object, set by the loader.
    unsafe { core::ptr::read_volatile(&raw const COUNTING) }
}

#[inline(always)]
pub fn is_enabled() -> bool {
    counting() != Counting::Nothing as u32
}

/// Whether the programs for sockets' packets are attached.
#[inline(always)]
pub fn sees_packets() -> bool {
    counting() == Counting::Packets as u32
}

/// The counters of one edge, shared by all CPUs and created at need. While the table is full, new edges share theirs.
#[derive(Clone, Copy)]
pub struct Edge(pub *mut TrafficCounters);

/// Adds to a field of an [`Edge`].
macro_rules! add {
    ($edge:expr, $($field:ident).+ $([$index:expr])*, $amount:expr) => {{
        let (counters, amount) = ($edge.0, $amount);
        // SAFETY: an aligned word of a value from a checked lookup.
        unsafe { $crate::shared::edges::add_atomic(&raw mut (*counters).$($field).+ $([$index])*, amount) }
    }};
}
pub(crate) use add;

/// # Safety
/// `word` is an aligned word of a map's value.
#[inline(always)]
pub unsafe fn add_atomic(word: *mut u64, amount: u64) {
    // SAFETY: guaranteed by the caller; other CPUs update it atomically too.
    unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(word, amount) };
}

impl Edge {
    #[expect(clippy::needless_borrows_for_generic_args, reason = "a copy does not fit on the stack")]
    #[inline(always)]
    pub fn of(key: &TrafficKey) -> Option<Self> {
        if let Some(counters) = TRAFFIC.get_ptr_mut(key) {
            return Some(Self(counters));
        }
        let _ = TRAFFIC.insert(key, &ZEROES, BPF_NOEXIST as u64);
        match TRAFFIC.get_ptr_mut(key) {
            Some(counters) => Some(Self(counters)),
            None => OTHER_TRAFFIC.get_ptr_mut(0).map(Self),
        }
    }

    #[inline(always)]
    pub fn add_response_time(self, micros: u64) {
        let (octave, step) = Latency::position(micros);
        // The verifier must see the bound.
        let octave = abi::barrier_var_u64(octave as u64) as usize;
        if octave < LATENCY_OCTAVES {
            // SAFETY: an aligned word of a value from a checked lookup; other CPUs update it atomically too.
            unsafe {
                let bucket = &raw mut (*self.0).response_time.buckets[octave][step];
                atomic_xadd::<u32, u32, { AtomicOrdering::Relaxed }>(bucket, 1);
            }
        }
    }
}

/// The key of an edge without its caller. `vip` is the frontend of `dialled`, if this node has one. Only virtual
/// addresses are kept, and no port of a service that has them all: their number must not depend on clients.
#[inline(always)]
pub fn target(dialled: &VipKey, vip: Option<VipValue>, backend: Be32, backend_port: Be16) -> TrafficKey {
    let flags = vip.map_or(0, |vip| vip.flags);
    let port = |port| if flags & VIP_WILDCARD_PORT == 0 { port } else { Be16::default() };
    TrafficKey {
        vip: if flags & VIP_CLUSTER_IP != 0 { dialled.addr } else { Be32::default() },
        backend,
        dialled_port: port(dialled.port),
        backend_port: port(backend_port),
        proto: dialled.proto,
        ..TrafficKey::default()
    }
}

/// Whether the address is in the block of a node.
#[inline(always)]
pub fn is_in_overlay(addr: Be32) -> bool {
    BLOCKS.get_ptr(block_of(addr)).is_some()
}

/// Adds the caller of a packet. Only addresses of the cluster are kept.
#[inline(always)]
pub fn from_client(target: TrafficKey, client: Be32) -> TrafficKey {
    if is_in_overlay(client) || lookup::node(client).is_some() {
        TrafficKey { caller: client.get() as u64, caller_kind: CALLER_ADDRESS, ..target }
    } else {
        TrafficKey { caller: 0, caller_kind: CALLER_OUTSIDE, ..target }
    }
}

/// A flow of the flow table. `backend_port` is the real one, which the key of an IPv6 flow does not have.
pub struct Flow<'a> {
    pub key: &'a FlowKey,
    pub backend_port: Be16,
    pub dialled: Be32,
    pub dialled_port: Be16,
    pub entry: Be32,
}

impl Flow<'_> {
    /// The flow's edge. `None` if another node has dialled this very instance, at a port that is also a frontend: that
    /// node counts it, or it is a health check.
    #[inline(always)]
    pub fn edge(&self) -> Option<TrafficKey> {
        let Self { key, backend_port, dialled, dialled_port, entry } = *self;
        let is_snat = UPLINK.get(0)?.addr == key.client;
        let client = if is_snat { entry } else { key.client };
        if (dialled, dialled_port) == (key.backend, backend_port) && lookup::node(client).is_some() {
            return None;
        }
        let dialled = VipKey { addr: dialled, port: dialled_port, proto: key.proto, pad: 0 };
        Some(from_client(target(&dialled, lookup::frontend(&dialled), key.backend, backend_port), client))
    }

    /// Counts the backend's first packet, which accepts or refuses the flow.
    #[inline(always)]
    pub fn count_first_reply(&self, is_reset: bool) {
        let Some(key) = self.edge() else { return };
        let Some(edge) = Edge::of(&key) else { return };
        if is_reset { add!(edge, connect_failures, 1) } else { add!(edge, connections, 1) }
    }
}

/// Counts a packet to a frontend that has no backend for it. `is_reset` says whether the client is told so.
#[inline(always)]
pub fn count_rejected(client: Be32, dialled: &VipKey, reason: Reason, is_reset: bool) {
    if !is_enabled() {
        return;
    }
    let key = from_client(target(dialled, lookup::frontend(dialled), Be32::default(), Be16::default()), client);
    let Some(edge) = Edge::of(&key) else { return };
    match (is_reset, reason) {
        (false, _) => add!(edge, dropped, 1),
        (true, Reason::NoBackend) => add!(edge, no_backend, 1),
        (true, _) => add!(edge, resets, 1),
    }
}
