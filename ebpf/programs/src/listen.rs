//! Flow events for whoever listens to them.
//!
//! The usual programs emit none: [`LISTENED`] is zero in them, which the kernel knows at load time, so it
//! removes all code for events. While somebody listens, they are replaced by copies that do emit events.

use abi::{Be32, EventFilter, FlowEvent, Ip6, PacketInfo, Reason};
use aya_ebpf::{bindings::BPF_RB_NO_WAKEUP, helpers::bpf_get_prandom_u32};
use packet::Transport;

use crate::maps::{EVENTS, LISTEN, REASONS, WHO};

/// Whether these programs emit events. The loader sets it.
#[unsafe(no_mangle)]
static LISTENED: u32 = 0;

#[inline(always)]
pub fn is_listened() -> bool {
    // SAFETY: a static of this object, read as the loader left it.
    unsafe { core::ptr::read_volatile(&raw const LISTENED) != 0 }
}

/// Sets the IPv4 packet that the following events are about.
#[inline(always)]
pub fn about(src: Be32, dst: Be32, l4: &Transport) {
    about_six(Ip6::MAPPED.map_ipv4(src), Ip6::MAPPED.map_ipv4(dst), l4);
}

#[inline(always)]
pub fn about_six(src: Ip6, dst: Ip6, l4: &Transport) {
    let Transport { src_port, dst_port, proto, flags } = *l4;
    note(PacketInfo { src, dst, src_port, dst_port, proto, flags, pad: 0 });
}

/// Clears that packet: nothing is known yet of the one being processed.
#[inline(always)]
pub fn about_nobody() {
    note(PacketInfo::default());
}

#[inline(always)]
fn note(who: PacketInfo) {
    if is_listened()
        && let Some(place) = WHO.get_ptr_mut(0)
    {
        // SAFETY: this CPU's own value; the lookup checked that it is there.
        unsafe { *place = who };
    }
}

/// Reports a packet that was not forwarded the ordinary way.
#[inline(always)]
pub fn on_reason(reason: Reason) {
    if is_listened() {
        say(reason as u32 + 1, 0, 0);
    }
}

/// Reports a packet that goes to a backend.
#[inline(always)]
pub fn on_backend(id: u32, opens: bool) {
    if is_listened() {
        say(0, id, opens as u32);
    }
}

/// Emits an event. A real function, as it has many callers; it returns a number only because the verifier
/// requires one.
#[inline(never)]
fn say(reason: u32, backend: u32, opens: u32) -> u32 {
    let (Some(wanted), Some(who)) = (LISTEN.get(0), WHO.get(0)) else { return 0 };
    if !wants(wanted, who, reason, opens) {
        return 0;
    }
    let PacketInfo { src, dst, src_port, dst_port, proto, flags, .. } = *who;
    let event = FlowEvent { src, dst, src_port, dst_port, proto, flags, opens: opens as u16, reason, backend };
    if EVENTS.output_untyped::<FlowEvent>(event, BPF_RB_NO_WAKEUP as u64).is_err()
        && let Some(lost) = REASONS.get_ptr_mut(Reason::EventLost as u32)
    {
        // SAFETY: this CPU's own value; the lookup checked that it is there.
        unsafe { *lost += 1 };
    }
    1
}

#[inline(always)]
fn wants(wanted: &EventFilter, who: &PacketInfo, reason: u32, opens: u32) -> bool {
    let bit = if reason == 0 { EventFilter::FORWARDED } else { 1 << ((reason - 1) & 63) };
    let named = wanted.src.is_zero() || wanted.src == who.src;
    let port = wanted.dst_port.is_zero() || wanted.dst_port == who.dst_port;
    // SAFETY: the helper has no preconditions.
    let chance = || wanted.sample_rate != 0 && unsafe { bpf_get_prandom_u32() } % wanted.sample_rate == 0;
    wanted.reasons & bit != 0 && named && port && (reason != 0 || opens != 0 || chance())
}
