//! Finds TCP connections to ports that a virtual address lacks, and counts them for `meshctl route`.
//!
//! UDP is left out, because C libraries connect a UDP socket to each address of a name, only to sort them.

use crate::{
    shared::{
        lookup,
        maps::{UNMATCHED, VIP_SPAN},
    },
    sock::traffic,
};
use abi::{Be16, Be32, PROTO_TCP, TrafficKey, VipKey};
use aya_ebpf::{bindings::BPF_ANY, programs::SockAddrContext};

/// `destination` has no frontend.
#[inline(always)]
pub fn on_connect(ctx: &SockAddrContext, source: Be32, destination: &VipKey) {
    if destination.proto != PROTO_TCP || !is_virtual(destination.addr) {
        return;
    }
    let target = TrafficKey {
        vip: destination.addr,
        original_dst_port: destination.port,
        proto: PROTO_TCP,
        ..TrafficKey::default()
    };
    count(&traffic::from_process(ctx, source, target));
}

/// Whether a TCP connection to this address and port would leave by the default route, where nobody answers it. That is so
/// for the address of a stopped job, which clients may have cached.
#[inline(always)]
pub fn leads_nowhere(addr: Be32, port: Be16) -> bool {
    is_virtual(addr) && lookup::frontend(&VipKey { addr, port, proto: PROTO_TCP, pad: 0 }).is_none()
}

#[inline(always)]
fn is_virtual(addr: Be32) -> bool {
    let Some(&lowest) = VIP_SPAN.get(0) else { return false };
    let Some(&length) = VIP_SPAN.get(1) else { return false };
    addr.get().wrapping_sub(lowest) < length
}

/// Two CPUs may count one call for two.
#[inline(always)]
fn count(key: &TrafficKey) {
    // SAFETY: the value is one word, and is copied at once.
    let calls = unsafe { UNMATCHED.get(key) }.map_or(0, |calls| *calls);
    let _ = UNMATCHED.insert(key, calls + 1, BPF_ANY as u64);
}
