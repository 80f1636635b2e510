//! The traffic metrics, by edge. An *edge* is an arrow on the service map: a caller, the service
//! that it connected to, and the instance that it reached.
//!
//! This file also counts what only the packet path sees, which is at most one event for a flow that
//! works. `sock::traffic` counts the rest at the sockets.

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

/// How much is counted: a [`Counting`], set by the loader.
#[unsafe(no_mangle)]
static COUNTING: u32 = Counting::Packets as u32;

/// The initial value of an entry. It is a static because it is too large for the stack.
// SAFETY: the type has only integers, so all zeroes is valid.
static ZEROES: TrafficCounters = unsafe { core::mem::zeroed() };

#[inline(always)]
fn counting() -> u32 {
    // SAFETY: the pointer is to a static, which only the loader writes.
    unsafe { core::ptr::read_volatile(&raw const COUNTING) }
}

/// Whether any traffic is counted.
#[inline(always)]
pub fn is_enabled() -> bool {
    counting() != Counting::Nothing as u32
}

/// Whether `traffic_ingress` and `traffic_egress` are attached, which see the packets of sockets.
#[inline(always)]
pub fn sees_packets() -> bool {
    counting() == Counting::Packets as u32
}

/// The counters of one edge, shared by all CPUs.
#[derive(Clone, Copy)]
pub struct Edge(pub *mut TrafficCounters);

/// Atomically adds to a field of an [`Edge`]: `add!(edge, connections, 1)`.
macro_rules! add {
    ($edge:expr, $($field:ident).+ $([$index:expr])*, $amount:expr) => {{
        let counters = $edge.0;
        let amount = $amount;
        // SAFETY: the pointer is to an aligned word of a value from a checked lookup.
        unsafe { $crate::shared::telemetry::edges::add_atomic(&raw mut (*counters).$($field).+ $([$index])*, amount) }
    }};
}
pub(crate) use add;

/// The implementation of [`add`].
///
/// # Safety
/// `word` is an aligned word of a map's value.
#[inline(always)]
pub unsafe fn add_atomic(word: *mut u64, amount: u64) {
    // SAFETY: guaranteed by the caller; other CPUs update it atomically too.
    unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(word, amount) };
}

impl Edge {
    /// Finds the counters of an edge, or creates them. While the table is full, all new edges share
    /// one set of counters.
    #[expect(clippy::needless_borrows_for_generic_args, reason = "a copy does not fit on the stack")]
    #[inline(always)]
    pub fn of(key: &TrafficKey) -> Option<Self> {
        if let Some(counters) = TRAFFIC.get_ptr_mut(key) {
            return Some(Self(counters));
        }
        // The insertion fails if another CPU was faster or the table is full. The second lookup
        // tells which.
        let _ = TRAFFIC.insert(key, &ZEROES, BPF_NOEXIST as u64);
        match TRAFFIC.get_ptr_mut(key) {
            Some(counters) => Some(Self(counters)),
            None => OTHER_TRAFFIC.get_ptr_mut(0).map(Self),
        }
    }

    /// Adds a response time to the edge's histogram.
    #[inline(always)]
    pub fn add_response_time(self, micros: u64) {
        let (octave, step) = Latency::position(micros);
        // The compiler knows that the octave is in range and would drop the check, but the verifier
        // must see it.
        let octave = abi::barrier_var_u64(octave as u64) as usize;
        if octave < LATENCY_OCTAVES {
            // SAFETY: the pointer is to an aligned word of a value from a checked lookup; other
            // CPUs update it atomically too.
            unsafe {
                let bucket = &raw mut (*self.0).response_time.buckets[octave][step];
                atomic_xadd::<u32, u32, { AtomicOrdering::Relaxed }>(bucket, 1);
            }
        }
    }
}

/// The key of an edge without its caller. `vip` is the frontend of `original_dst`, if this node has
/// one.
///
/// Clients must not be able to create any number of edges. So the key has the original address only
/// if that is a VIP or from a pool, and no ports if the service accepts every port.
#[inline(always)]
pub fn target(original_dst: &VipKey, vip: Option<VipValue>, backend: Be32, backend_port: Be16) -> TrafficKey {
    let flags = vip.map_or(0, |vip| vip.flags);
    let port = |port| if flags & VIP_WILDCARD_PORT == 0 { port } else { Be16::default() };
    TrafficKey {
        vip: if flags & (VIP_CLUSTER_IP | abi::VIP_POOL_ADDR) != 0 { original_dst.addr } else { Be32::default() },
        backend,
        original_dst_port: port(original_dst.port),
        backend_port: port(backend_port),
        proto: original_dst.proto,
        ..TrafficKey::default()
    }
}

/// Whether the address is in the block of a node.
#[inline(always)]
pub fn is_in_overlay(addr: Be32) -> bool {
    BLOCKS.get_ptr(block_of(addr)).is_some()
}

/// Completes a key with the source address of a packet. All addresses outside the cluster count as
/// one caller.
#[inline(always)]
pub fn from_client(target: TrafficKey, client: Be32) -> TrafficKey {
    if is_in_overlay(client) || lookup::node(client).is_some() {
        TrafficKey { caller: client.get() as u64, caller_kind: CALLER_ADDRESS, ..target }
    } else {
        TrafficKey { caller: 0, caller_kind: CALLER_OUTSIDE, ..target }
    }
}

/// A flow of the flow table, with what is needed to find its edge.
pub struct Flow<'a> {
    pub key: &'a FlowKey,
    /// The backend's real port, which the key of an IPv6 flow does not have.
    pub backend_port: Be16,
    pub original_dst: Be32,
    pub original_dst_port: Be16,
    pub entry: Be32,
}

impl Flow<'_> {
    /// The key of the flow's edge, or `None` if the flow must not be counted here.
    #[inline(always)]
    pub fn edge(&self) -> Option<TrafficKey> {
        let Self { key, backend_port, original_dst, original_dst_port, entry } = *self;
        // In a flow to an external backend, the key has this node as the client, and `entry` has
        // the real client.
        let is_snat = UPLINK.get(0)?.addr == key.client;
        let client = if is_snat { entry } else { key.client };
        // Another node has connected to this very instance, at a port that is also a frontend.
        // Either that node counts the connection, or it is a health check.
        if (original_dst, original_dst_port) == (key.backend, backend_port) && lookup::node(client).is_some() {
            return None;
        }
        let original_dst = VipKey { addr: original_dst, port: original_dst_port, proto: key.proto, pad: 0 };
        Some(from_client(target(&original_dst, lookup::frontend(&original_dst), key.backend, backend_port), client))
    }

    /// Counts the backend's first packet, which accepts or refuses the flow.
    #[inline(always)]
    pub fn count_first_reply(&self, is_reset: bool) {
        let Some(key) = self.edge() else { return };
        let Some(edge) = Edge::of(&key) else { return };
        if is_reset { add!(edge, connect_failures, 1) } else { add!(edge, connections, 1) }
    }
}

/// Counts a packet to a frontend that has no backend for it. `is_reset` says whether the client
/// gets a reset.
#[inline(always)]
pub fn count_rejected(client: Be32, original_dst: &VipKey, reason: Reason, is_reset: bool) {
    if !is_enabled() {
        return;
    }
    let key =
        from_client(target(original_dst, lookup::frontend(original_dst), Be32::default(), Be16::default()), client);
    let Some(edge) = Edge::of(&key) else { return };
    match (is_reset, reason) {
        (false, _) => add!(edge, dropped, 1),
        (true, Reason::NoBackend) => add!(edge, no_backend, 1),
        (true, _) => add!(edge, resets, 1),
    }
}
