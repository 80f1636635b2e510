//! The interfaces besides the uplink at whose addresses kernel ports are open.
//!
//! Each of them accepts only its own addresses. So a reply's source address says where its request
//! came in, and no flow has to remember that.

use crate::shared::maps::BLOCKS;
use abi::{Ip6, UPLINK_OTHER_INTERFACES, UPLINK_VLANS, Uplink, block_of, maps};
use aya_ebpf::{btf_maps::HashMap, macros::btf_map};

/// Set by the loader. If it is zero, the verifier removes all code for such interfaces.
#[unsafe(no_mangle)]
static HAS_PORT_INTERFACES: u32 = 0;

/// See [`maps::OWN_ADDRESSES`].
#[btf_map(name = "own_addresses")]
pub static OWN_ADDRESSES: HashMap<Ip6, u32, { maps::OWN_ADDRESSES_MAX as usize }> = HashMap::new();

#[inline(always)]
pub fn exist() -> bool {
    // SAFETY: the pointer is to a static, which only the loader writes.
    unsafe { core::ptr::read_volatile(&raw const HAS_PORT_INTERFACES) != 0 }
}

/// The interface with this address, or zero. An IPv4 address is in IPv4-mapped form.
#[inline(always)]
pub fn with_address(address: Ip6) -> u32 {
    // SAFETY: the value is one word, and is copied at once.
    unsafe { OWN_ADDRESSES.get(address) }.map_or(0, |ifindex| *ifindex)
}

/// The interface by which a translated reply has to leave. Allocations may use its address too, and
/// get their replies the usual way.
#[inline(always)]
pub fn for_reply(src: Ip6, dst: Ip6, uplink: &Uplink) -> Option<u32> {
    if !exist() || is_in_overlay(dst, uplink) {
        return None;
    }
    Some(with_address(src)).filter(|ifindex| *ifindex != 0)
}

/// Whether the uplink's routes go before better ones, for a reply to one of its clients. With VLANs,
/// only the best route tells which one the client is in.
#[inline(always)]
pub fn prefers_uplink(client: Ip6, uplink: &Uplink) -> bool {
    uplink.flags & (UPLINK_VLANS | UPLINK_OTHER_INTERFACES) == UPLINK_OTHER_INTERFACES && !is_in_overlay(client, uplink)
}

#[inline(always)]
fn is_in_overlay(address: Ip6, uplink: &Uplink) -> bool {
    if address.has_same_prefix(Ip6::MAPPED) {
        BLOCKS.get_ptr(block_of(address.embedded_ipv4())).is_some()
    } else {
        address.has_same_prefix(uplink.ipv6_prefix)
    }
}
