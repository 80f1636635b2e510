//! Per-CPU counters, and requests to user space to resolve neighbours.

use crate::shared::{
    lookup,
    maps::{BACKEND_COUNTERS, BACKEND_RESETS, REASONS, RESETS, UNRESOLVED},
    telemetry::events,
};
use abi::{BackendCounters, Be16, Be32, Ip6, PROTO_TCP, Reason, Unresolved, VipKey, VipValue};
use aya_ebpf::bindings::BPF_ANY;
use core::intrinsics::{AtomicOrdering, atomic_xadd};

/// Counts a packet under a reason, and emits a flow event.
#[inline(always)]
pub fn reason(reason: Reason) {
    if let Some(count) = REASONS.get_ptr_mut(reason as u32) {
        // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
        unsafe { *count += 1 };
    }
    events::on_reason(reason);
}

/// Counts a packet on its way to a backend, and emits a flow event.
#[inline(always)]
pub fn backend(id: u32, bytes: u16, is_new_flow: bool) {
    events::on_backend(id, is_new_flow);
    add(id, bytes, is_new_flow);
}

/// As [`backend`], for a later fragment, which never starts a flow.
#[inline(always)]
pub fn later_fragment(id: u32, bytes: u16) {
    backend(id, bytes, false);
}

/// Counts a packet on the fast path, which runs only while there are no flow events.
#[inline(always)]
pub fn cached_packet(id: u32, bytes: u16) {
    add(id, bytes, false);
}

/// Counts the SYN of a connection that reaches its backend through the mesh proxy.
#[inline(always)]
pub fn redirected_connection(id: u32) {
    add(id, 0, true);
}

#[inline(always)]
fn add(id: u32, bytes: u16, is_new_flow: bool) {
    add_all(id, &BackendCounters { packets: 1, bytes: bytes as u64, flows: is_new_flow as u64 });
}

/// Adds to all counters of a backend.
#[inline(always)]
pub fn add_all(id: u32, counted: &BackendCounters) {
    let Some(counters) = BACKEND_COUNTERS.get_ptr_mut(id) else { return };
    // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
    let counters = unsafe { &mut *counters };
    counters.packets += counted.packets;
    counters.bytes += counted.bytes;
    counters.flows += counted.flows;
}

/// Counts a connection that was reset for lack of a backend, both under its reason and for its
/// frontend.
#[inline(always)]
pub fn reset(counted: Reason, original_dst: &VipKey) {
    reason(counted);
    if let Some(vip) = lookup::frontend(original_dst) {
        no_backend(&vip);
    }
}

/// Counts a connection to this frontend that had no backend.
#[inline(always)]
pub fn no_backend(vip: &VipValue) {
    if let Some(count) = RESETS.get_ptr_mut(vip.frontend as u32) {
        // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
        unsafe { *count += 1 };
    }
}

/// Counts a connection that an instance has reset, or that was aborted.
#[inline(always)]
pub fn backend_reset(addr: Be32, port: Be16) {
    let instance = VipKey { addr, port, proto: PROTO_TCP, pad: 0 };
    match BACKEND_RESETS.get_ptr_mut(instance) {
        // SAFETY: the pointer is to an aligned word from a checked lookup; other CPUs update it
        // atomically too.
        Some(count) => _ = unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(count, 1) },
        // If two CPUs insert at the same time, one of the two resets is not counted.
        None => _ = BACKEND_RESETS.insert(instance, 1, BPF_ANY as u64),
    }
}

/// Asks user space to resolve the MAC address of a next hop, because XDP cannot send an ARP request
/// and hold the packet. If the ring buffer is full, the request is lost, and the next packet asks
/// again.
#[inline(always)]
pub fn unresolved(addr: Be32) {
    let _ = UNRESOLVED.output_untyped::<Unresolved>(Unresolved { addr }, 0);
}

/// As [`unresolved`], for an IPv6 next hop.
#[inline(always)]
pub fn unresolved_v6(addr: Ip6) {
    let _ = UNRESOLVED.output_untyped::<Ip6>(addr, 0);
}
