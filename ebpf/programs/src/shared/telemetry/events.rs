//! Flow events, which tell a subscriber in user space what became of single packets.
//!
//! By default the programs emit none: [`EVENTS_ENABLED`] is zero, which the verifier knows at load
//! time, so it removes all code for events. While there is a subscriber, the programs are replaced
//! by copies that emit events.

use crate::shared::maps::{CURRENT_PACKET, EVENT_FILTER, EVENTS, REASONS};
use abi::{Be32, EventFilter, FlowEvent, Ip6, PacketInfo, Reason};
use aya_ebpf::{bindings::BPF_RB_NO_WAKEUP, helpers::bpf_get_prandom_u32};
use packet::Transport;

/// Whether these programs emit events. The loader sets it.
#[unsafe(no_mangle)]
static EVENTS_ENABLED: u32 = 0;

#[inline(always)]
pub fn is_enabled() -> bool {
    // SAFETY: the pointer is to a static, which only the loader writes.
    unsafe { core::ptr::read_volatile(&raw const EVENTS_ENABLED) != 0 }
}

/// Sets the IPv4 packet that the following events are about.
#[inline(always)]
pub fn set_packet(src: Be32, dst: Be32, l4: &Transport) {
    set_packet_v6(Ip6::MAPPED.map_ipv4(src), Ip6::MAPPED.map_ipv4(dst), l4);
}

/// As [`set_packet`], for IPv6.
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

/// The packet is kept in a per-CPU map, so that it survives tail calls and takes no stack.
#[inline(always)]
fn store(packet: PacketInfo) {
    if is_enabled()
        && let Some(slot) = CURRENT_PACKET.get_ptr_mut(0)
    {
        // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
        unsafe { *slot = packet };
    }
}

/// Reports a packet that was counted for a [`Reason`].
#[inline(always)]
pub fn on_reason(reason: Reason) {
    if is_enabled() {
        emit_event(reason.code(), 0, 0);
    }
}

/// Reports a packet that goes to a backend.
#[inline(always)]
pub fn on_backend(id: u32, is_new_flow: bool) {
    if is_enabled() {
        emit_event(0, id, is_new_flow as u32);
    }
}

/// Emits an event about the current packet. `reason` is a [`Reason::code`], or zero for a forwarded
/// packet.
///
/// It has many callers. Exporting it makes it a global function, which the verifier checks once and not
/// for each path that leads to it. It returns a number only because the verifier requires one.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn emit_event(reason: u32, backend: u32, is_new_flow: u32) -> u32 {
    let (Some(filter), Some(packet)) = (EVENT_FILTER.get(0), CURRENT_PACKET.get(0)) else { return 0 };
    if !is_selected(filter, packet, reason, is_new_flow) {
        return 0;
    }
    let PacketInfo { src, dst, src_port, dst_port, proto, flags, .. } = *packet;
    let event = FlowEvent { src, dst, src_port, dst_port, proto, flags, opens: is_new_flow as u16, reason, backend };
    // The subscriber polls, so the event needs no wakeup. A loss is counted directly, because
    // `metrics::reason` would emit another event.
    if EVENTS.output_untyped::<FlowEvent>(event, BPF_RB_NO_WAKEUP as u64).is_err()
        && let Some(lost) = REASONS.get_ptr_mut(Reason::EventLost as u32)
    {
        // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
        unsafe { *lost += 1 };
    }
    1
}

/// Whether the subscriber wants this event. Packets of established flows are only sampled.
#[inline(always)]
fn is_selected(filter: &EventFilter, packet: &PacketInfo, reason: u32, is_new_flow: u32) -> bool {
    let bit = if reason == 0 { EventFilter::FORWARDED } else { 1 << ((reason - 1) & 63) };
    let is_client_selected = filter.src.is_zero() || filter.src == packet.src;
    let is_port_selected = filter.dst_port.is_zero() || filter.dst_port == packet.dst_port;
    // SAFETY: the helper has no preconditions.
    let is_sampled = || filter.sample_rate != 0 && unsafe { bpf_get_prandom_u32() } % filter.sample_rate == 0;
    filter.reasons & bit != 0
        && is_client_selected
        && is_port_selected
        && (reason != 0 || is_new_flow != 0 || is_sampled())
}
