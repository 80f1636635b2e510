//! Applies egress policies to connections that are steered to the mesh process. Their packets stay in the caller's
//! network namespace, so the programs at its veth (`bin/egress.rs`) never see them.

use crate::shared::{events, maps::EGRESS_RULES, metrics};
use abi::{Be16, Be32, EgressKey, PROTO_TCP, Reason, egress};
use aya_ebpf::btf_maps::lpm_trie::Key;
use packet::Transport;

/// Whether the caller has no policy, or one that lists the dialled address or the chosen backend. Counts a denial.
#[inline(always)]
pub fn may_steer(source: Be32, dialled: (Be32, Be16), backend: (Be32, Be16)) -> bool {
    if is_allowed(EgressKey::ipv4(source, dialled.0, dialled.1))
        || !backend.0.is_zero() && is_allowed(EgressKey::ipv4(source, backend.0, backend.1))
    {
        return true;
    }
    let l4 = Transport { src_port: Be16::default(), dst_port: dialled.1, proto: PROTO_TCP, flags: 0 };
    events::set_packet(source, dialled.0, &l4);
    metrics::reason(Reason::EgressDenied);
    false
}

#[inline(always)]
fn is_allowed(key: EgressKey) -> bool {
    let is_denied = |key| EGRESS_RULES.get(&Key::new(EgressKey::BITS, key)) == Some(&egress::DENY);
    !is_denied(key) || !is_denied(key.any_port())
}
