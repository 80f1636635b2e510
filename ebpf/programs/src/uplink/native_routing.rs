//! Packets between allocations that arrive without a tunnel: nodes on one link may route directly
//! to each other's address blocks.

use crate::{
    shared::{
        lookup::{endpoint, uplink},
        maps::BLOCKS,
    },
    uplink::{
        forward::{check_ttl, to_endpoint},
        frame::{Frame, PASS, entry_points},
    },
};
use abi::{NODE_SELF, Reason, UPLINK_ROUTED, block_of};
use packet::{Ipv4, L3, decrement_ttl};

/// Whether a packet that matches no service is for an allocation on this node and may arrive
/// without a tunnel.
#[inline(always)]
pub fn is_routed(frame: &impl Frame) -> bool {
    let is_enabled = uplink().is_some_and(|uplink| uplink.flags & UPLINK_ROUTED != 0);
    // SAFETY: the value is one word, and is compared at once.
    is_enabled
        && Ipv4::parse_any(frame, L3)
            .is_ok_and(|ip| unsafe { BLOCKS.get(block_of(ip.dst)) }.is_some_and(|node| *node == NODE_SELF))
}

entry_points! {
    /// Delivers a natively routed packet to its allocation.
    xdp_routed, tc_in_routed => try_routed
}

#[inline(always)]
fn try_routed(frame: &mut impl Frame) -> Result<u32, Reason> {
    let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::Truncated)?;
    // Packets whose source is not in another node's block are left to the network stack and its
    // firewall.
    // SAFETY: the value is copied at once.
    let is_from_peer = unsafe { BLOCKS.get(block_of(ip.src)) }.is_some_and(|node| *node != NODE_SELF);
    let Some(endpoint) = endpoint(ip.dst).filter(|_| is_from_peer) else { return Ok(PASS) };
    check_ttl(&ip)?;
    decrement_ttl(frame, L3).ok_or(Reason::Truncated)?;
    to_endpoint(frame, endpoint)
}
