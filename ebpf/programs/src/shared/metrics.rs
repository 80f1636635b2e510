//! Per-CPU counters, and requests to user space to resolve neighbours.

use crate::shared::{
    events, lookup,
    maps::{BACKEND_COUNTERS, BACKEND_RESETS, REASONS, RESETS, UNRESOLVED},
};
use abi::{BackendCounters, Be16, Be32, Ip6, PROTO_TCP, Reason, Unresolved, VipKey, VipValue};
use aya_ebpf::bindings::BPF_ANY;
use core::intrinsics::{AtomicOrdering, atomic_xadd};

#[inline(always)]
pub fn reason(reason: Reason) {
    if let Some(count) = REASONS.get_ptr_mut(reason as u32) {
        // SAFETY: a per-CPU value from a checked lookup.
        unsafe { *count += 1 };
    }
    events::on_reason(reason);
}

/// Counts a packet on its way to a backend, and emits a flow event.
#[inline(always)]
pub fn backend(id: u32, bytes: u16, opens: bool) {
    events::on_backend(id, opens);
    add(id, bytes, opens);
}

/// As [`backend`], without the event.
#[inline(always)]
pub fn add(id: u32, bytes: u16, opens: bool) {
    add_all(id, &BackendCounters { packets: 1, bytes: bytes as u64, flows: opens as u64 });
}

#[inline(always)]
pub fn add_all(id: u32, counted: &BackendCounters) {
    let Some(counters) = BACKEND_COUNTERS.get_ptr_mut(id) else { return };
    // SAFETY: a per-CPU value from a checked lookup.
    let counters = unsafe { &mut *counters };
    counters.packets += counted.packets;
    counters.bytes += counted.bytes;
    counters.flows += counted.flows;
}

/// Counts a connection to this address that was reset for lack of a backend.
#[inline(always)]
pub fn reset(counted: Reason, dialled: &VipKey) {
    reason(counted);
    if let Some(vip) = lookup::frontend(dialled) {
        no_backend(&vip);
    }
}

/// Counts a connection to this frontend that had no backend.
#[inline(always)]
pub fn no_backend(vip: &VipValue) {
    if let Some(count) = RESETS.get_ptr_mut(vip.frontend as u32) {
        // SAFETY: a per-CPU value from a checked lookup.
        unsafe { *count += 1 };
    }
}

/// Counts a connection that an instance has reset, or that was aborted.
#[inline(always)]
pub fn backend_reset(addr: Be32, port: Be16) {
    let instance = VipKey { addr, port, proto: PROTO_TCP, pad: 0 };
    match BACKEND_RESETS.get_ptr_mut(instance) {
        // SAFETY: an aligned word from a checked lookup; other CPUs update it atomically too.
        Some(count) => _ = unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(count, 1) },
        None => _ = BACKEND_RESETS.insert(instance, 1, BPF_ANY as u64),
    }
}

/// Asks user space to resolve a next hop. If the buffer is full, the event is lost; the next packet asks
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
