//! Counts TCP connections to ports that a virtual address lacks, for `meshctl route`.
//!
//! UDP is left out, because C libraries connect a UDP socket to each address of a name, only to sort them.

use crate::{
    shared::maps::{UNMATCHED, VIP_SPAN},
    sock::traffic,
};
use abi::{Be32, PROTO_TCP, TrafficKey, VipKey};
use aya_ebpf::{bindings::BPF_ANY, programs::SockAddrContext};

/// `destination` has no frontend.
#[inline(always)]
pub fn on_connect(ctx: &SockAddrContext, source: Be32, destination: &VipKey) {
    let Some(&lowest) = VIP_SPAN.get(0) else { return };
    let Some(&length) = VIP_SPAN.get(1) else { return };
    if destination.proto != PROTO_TCP || destination.addr.get().wrapping_sub(lowest) >= length {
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

/// Two CPUs may count one call for two.
#[inline(always)]
fn count(key: &TrafficKey) {
    // SAFETY: the value is one word, and is copied at once.
    let calls = unsafe { UNMATCHED.get(key) }.map_or(0, |calls| *calls);
    let _ = UNMATCHED.insert(key, calls + 1, BPF_ANY as u64);
}
