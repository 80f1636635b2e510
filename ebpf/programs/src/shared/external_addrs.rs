//! The external IPv6 addresses of nodes, and the IPv4 keys that represent them in the maps.

use crate::{
    shared::maps::{EXTERNAL_ADDRS, PEER_EXTERNAL_ADDRS},
    xdp::frame::Frame,
};
use abi::{Be32, Ip6, Uplink};
use aya_ebpf::bindings::BPF_ANY;
use packet::ipv6::merge_dsr_half;

/// The IPv4 key of a dialled IPv6 address.
#[inline(always)]
pub fn ipv4_key(uplink: &Uplink, address: Ip6) -> Option<Be32> {
    uplink.to_ipv4_key(address, lookup)
}

/// The address that an external client uses for `mapped`: one of this node's external addresses, or `mapped` itself.
#[inline(always)]
pub fn to_external(uplink: &Uplink, mapped: Ip6) -> Ip6 {
    uplink.to_external(mapped, lookup)
}

#[inline(always)]
fn lookup(surrogate: Be32) -> Option<Ip6> {
    // SAFETY: copied at once. Entries are not changed, only added and removed.
    unsafe { EXTERNAL_ADDRS.get(surrogate) }.copied()
}

/// Records the half of the dialled address that the entry node sent (`packet::ipv6::put_dsr_half`).
#[inline(always)]
pub fn learn(frame: &Frame<'_>, dialled: Be32, half: u8) {
    // SAFETY: copied at once; a torn value fails the check against its surrogate.
    let known = unsafe { PEER_EXTERNAL_ADDRS.get(dialled) }.copied().unwrap_or_default();
    if let Some(address) = merge_dsr_half(frame, half, known)
        && address != known
    {
        let _ = PEER_EXTERNAL_ADDRS.insert(dialled, address, BPF_ANY as u64);
    }
}

/// The other node's address for the key `ipv4_key`, if both halves are known.
#[inline(always)]
pub fn of_peer(dialled: Be32) -> Option<Ip6> {
    // SAFETY: copied at once. Values are replaced, not changed.
    unsafe { PEER_EXTERNAL_ADDRS.get(dialled) }.copied().filter(|address| address.high != 0 && address.low != 0)
}
