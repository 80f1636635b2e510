//! Flow events for user space.
//!
//! By default the programs emit none: [`EVENTS_ENABLED`] is zero, which the verifier knows at load time, so it removes all
//! code for events. While there is a subscriber, the programs are replaced by copies that emit events.

use crate::shared::maps::{CURRENT_PACKET, EVENT_FILTER, EVENTS, REASONS};
use abi::{Be32, EventFilter, FlowEvent, Ip6, PacketInfo, Reason};
use aya_ebpf::{bindings::BPF_RB_NO_WAKEUP, helpers::bpf_get_prandom_u32};
use packet::Transport;

/// Whether these programs emit events. The loader sets it.
#[unsafe(no_mangle)]
static EVENTS_ENABLED: u32 = 0;

#[inline(always)]
pub fn is_enabled() -> bool {
    // SAFETY: a global of this object, set by the loader.
    unsafe { core::ptr::read_volatile(&raw const EVENTS_ENABLED) != 0 }
}

/// Sets the IPv4 packet that the following events are about.
#[inline(always)]
pub fn set_packet(src: Be32, dst: Be32, l4: &Transport) {
    set_packet_v6(Ip6::MAPPED.map_ipv4(src), Ip6::MAPPED.map_ipv4(dst), l4);
}

#[inline(always)]
pub fn set_packet_v6(src: Ip6, dst: Ip6, l4: &Transport) {
    let Transport { src_port, dst_port, proto, flags } = *l4;
    store(PacketInfo { src, dst, src_port, dst_port, proto, flags, pad: 0 });
}

/// Clears the current packet, before the next one is parsed.
#[inline(always)]
pub fn clear_packet() {
    store(PacketInfo::default());
}

#[inline(always)]
fn store(packet: PacketInfo) {
    if is_enabled()
        && let Some(slot) = CURRENT_PACKET.get_ptr_mut(0)
    {
        // SAFETY: a per-CPU value from a checked lookup.
        unsafe { *slot = packet };
    }
}

/// Reports a packet that was counted for a [`Reason`].
#[inline(always)]
pub fn on_reason(reason: Reason) {
    if is_enabled() {
        emit(reason as u32 + 1, 0, 0);
    }
}

/// Reports a packet that goes to a backend.
#[inline(always)]
pub fn on_backend(id: u32, opens: bool) {
    if is_enabled() {
        emit(0, id, opens as u32);
    }
}

/// Emits an event. Not inlined, because it has many callers; it returns a number only because the verifier requires
/// one.
#[inline(never)]
fn emit(reason: u32, backend: u32, opens: u32) -> u32 {
    let (Some(filter), Some(packet)) = (EVENT_FILTER.get(0), CURRENT_PACKET.get(0)) else { return 0 };
    if !is_selected(filter, packet, reason, opens) {
        return 0;
    }
    let PacketInfo { src, dst, src_port, dst_port, proto, flags, .. } = *packet;
    let event = FlowEvent { src, dst, src_port, dst_port, proto, flags, opens: opens as u16, reason, backend };
    if EVENTS.output_untyped::<FlowEvent>(event, BPF_RB_NO_WAKEUP as u64).is_err()
        && let Some(lost) = REASONS.get_ptr_mut(Reason::EventLost as u32)
    {
        // SAFETY: a per-CPU value from a checked lookup.
        unsafe { *lost += 1 };
    }
    1
}

#[inline(always)]
fn is_selected(filter: &EventFilter, packet: &PacketInfo, reason: u32, opens: u32) -> bool {
    let bit = if reason == 0 { EventFilter::FORWARDED } else { 1 << ((reason - 1) & 63) };
    let client = filter.src.is_zero() || filter.src == packet.src;
    let port = filter.dst_port.is_zero() || filter.dst_port == packet.dst_port;
    // SAFETY: the helper has no preconditions.
    let is_sampled = || filter.sample_rate != 0 && unsafe { bpf_get_prandom_u32() } % filter.sample_rate == 0;
    filter.reasons & bit != 0 && client && port && (reason != 0 || opens != 0 || is_sampled())
}
