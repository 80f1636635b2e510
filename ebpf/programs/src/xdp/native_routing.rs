//! Packets between allocations that arrive without a tunnel: nodes on one link may route directly
//! to each other's address blocks.

use crate::{
    shared::{
        lookup::{endpoint, uplink},
        maps::BLOCKS,
    },
    xdp::{
        forward::{check_ttl, to_endpoint},
        frame::{Frame, verdict},
    },
};
use abi::{NODE_SELF, Reason, UPLINK_ROUTED, block_of};
use aya_ebpf::{bindings::xdp_action::XDP_PASS, macros::xdp, programs::XdpContext};
use packet::{Ipv4, L3, decrement_ttl};

/// Whether a packet that matches no service is for an allocation on this node and may arrive
/// without a tunnel.
#[inline(always)]
pub fn is_routed(frame: &Frame<'_>) -> bool {
    let is_enabled = uplink().is_some_and(|uplink| uplink.flags & UPLINK_ROUTED != 0);
    // SAFETY: the value is one word, and is compared at once.
    is_enabled
        && Ipv4::parse_any(frame, L3)
            .is_ok_and(|ip| unsafe { BLOCKS.get(block_of(ip.dst)) }.is_some_and(|node| *node == NODE_SELF))
}

/// Delivers a natively routed packet to its allocation.
#[xdp(frags)]
pub fn xdp_routed(ctx: XdpContext) -> u32 {
    verdict(try_xdp_routed(&ctx))
}

#[inline(always)]
fn try_xdp_routed(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let ip = Ipv4::parse_any(&frame, L3).map_err(|_| Reason::Truncated)?;
    // Packets whose source is not in another node's block are left to the network stack and its
    // firewall.
    // SAFETY: the value is copied at once.
    let is_from_peer = unsafe { BLOCKS.get(block_of(ip.src)) }.is_some_and(|node| *node != NODE_SELF);
    let Some(endpoint) = endpoint(ip.dst).filter(|_| is_from_peer) else { return Ok(XDP_PASS) };
    check_ttl(&ip)?;
    decrement_ttl(&mut frame, L3).ok_or(Reason::Truncated)?;
    to_endpoint(&mut frame, endpoint)
}
