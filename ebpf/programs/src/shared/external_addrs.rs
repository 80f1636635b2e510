//! The external IPv6 addresses of nodes, and the IPv4 keys that represent them in the maps.
//!
//! Frontends and flows are keyed by IPv4 addresses only. A node's first external IPv6 address is
//! represented by its IPv4 address, and each further one by a surrogate ([`Ip6::surrogate`]).

use crate::shared::maps::{EXTERNAL_ADDRS, PEER_EXTERNAL_ADDRS};
use abi::{Be32, Ip6, Uplink};
use aya_ebpf::bindings::BPF_ANY;
use packet::{Bytes, ipv6::merge_dsr_half};

/// The IPv4 key of an IPv6 destination. `None` if the address is neither in the overlay nor one of
/// this node's.
#[inline(always)]
pub fn ipv4_key(uplink: &Uplink, address: Ip6) -> Option<Be32> {
    uplink.to_ipv4_key(address, lookup)
}

/// The address that an external client uses for `mapped`: one of this node's external addresses, or
/// `mapped` itself.
#[inline(always)]
pub fn to_external(uplink: &Uplink, mapped: Ip6) -> Ip6 {
    uplink.to_external(mapped, lookup)
}

/// This node's address with that key.
#[inline(always)]
pub fn lookup(surrogate: Be32) -> Option<Ip6> {
    // SAFETY: the value is copied at once. Entries are not changed, only added and removed.
    unsafe { EXTERNAL_ADDRS.get(surrogate) }.copied()
}

/// As [`lookup`], with `fallback` instead of `None`, whose uninitialized payload the compiler may
/// read.
#[inline(always)]
pub fn lookup_or(surrogate: Be32, fallback: Ip6) -> Ip6 {
    // SAFETY: as above.
    match unsafe { EXTERNAL_ADDRS.get(surrogate) } {
        Some(known) => *known,
        None => fallback,
    }
}

/// Records one half of the entry node's external address, which DSR replies need as their source. A
/// tunnelled frame has room for only one half (`packet::ipv6::put_dsr_half`).
#[inline(always)]
pub fn learn(frame: &impl Bytes, original_dst: Be32, half: u8) {
    // SAFETY: the value is copied at once; a torn value fails the check against its surrogate.
    let known = unsafe { PEER_EXTERNAL_ADDRS.get(original_dst) }.copied().unwrap_or_default();
    if let Some(address) = merge_dsr_half(frame, half, known)
        && address != known
    {
        let _ = PEER_EXTERNAL_ADDRS.insert(original_dst, address, BPF_ANY as u64);
    }
}

/// Another node's external address with this IPv4 key, once [`learn`] has seen both of its halves.
#[inline(always)]
pub fn of_peer(original_dst: Be32) -> Option<Ip6> {
    // SAFETY: the value is copied at once. Values are replaced, not changed.
    unsafe { PEER_EXTERNAL_ADDRS.get(original_dst) }.copied().filter(|address| address.high != 0 && address.low != 0)
}
