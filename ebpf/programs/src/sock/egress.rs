//! Applies egress policies to connections that are redirected to the mesh proxy. Their packets stay
//! in the caller's network namespace, so the programs at its veth (`bin/egress.rs`) never see them.

use crate::shared::{
    maps::{EGRESS_DENIALS, EGRESS_RULES},
    telemetry::{events, metrics},
};
use abi::{Be16, Be32, EgressDenial, EgressKey, PROTO_TCP, Reason, egress};
use aya_ebpf::{btf_maps::lpm_trie::Key, helpers::bpf_ktime_get_coarse_ns};
use packet::Transport;

/// Whether the caller has no egress policy, or one that lists the original destination or the
/// chosen backend. A denial is counted and recorded.
#[inline(always)]
pub fn may_redirect(source: Be32, original_dst: (Be32, Be16), backend: (Be32, Be16)) -> bool {
    if is_allowed(EgressKey::ipv4(source, original_dst.0, original_dst.1))
        || !backend.0.is_zero() && is_allowed(EgressKey::ipv4(source, backend.0, backend.1))
    {
        return true;
    }
    let (address, port) = if backend.0.is_zero() { original_dst } else { backend };
    // SAFETY: the helper has no preconditions.
    let at_s = (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32;
    let _ = EGRESS_DENIALS.insert(source, EgressDenial { to: EgressKey::ipv4(source, address, port), at_s, pad: 0 }, 0);
    let l4 = Transport { src_port: Be16::default(), dst_port: original_dst.1, proto: PROTO_TCP, flags: 0 };
    events::set_packet(source, original_dst.0, &l4);
    metrics::reason(Reason::EgressDenied);
    false
}

/// Whether the rules allow this destination, by its port or by a rule for all ports.
#[inline(always)]
fn is_allowed(key: EgressKey) -> bool {
    // An allocation with a policy has a catch-all entry that denies. One without a policy has no
    // entry at all.
    let is_denied = |key| EGRESS_RULES.get(&Key::new(EgressKey::BITS, key)) == Some(&egress::DENY);
    !is_denied(key) || !is_denied(key.any_port())
}
