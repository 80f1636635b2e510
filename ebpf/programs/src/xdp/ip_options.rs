//! IPv4 options in packets from clients. Packets for a service lose their options and are then
//! processed like any other.

use crate::{
    shared::lookup,
    xdp::frame::{Frame, tail_call, verdict},
};
use abi::{Reason, VipKey};
use aya_ebpf::{bindings::xdp_action::XDP_PASS, macros::xdp, programs::XdpContext};
use packet::{Bytes, Ipv4, L3, Skip, without_options};

/// Strips the IPv4 options of a packet for a service, and runs `xdp_uplink` again.
#[xdp(frags)]
pub fn xdp_options(ctx: XdpContext) -> u32 {
    verdict(try_xdp_options(&ctx))
}

#[inline(always)]
fn try_xdp_options(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let ip = Ipv4::parse_any(&frame, L3).map_err(|_| Reason::Truncated)?;
    let (stripped, l4) = match without_options(&frame) {
        Ok(found) => found,
        Err(Skip::Transport) => return Ok(XDP_PASS),
        Err(Skip::Truncated) => return Err(Reason::Truncated),
        Err(_) => return Err(Reason::Ipv4Options),
    };

    // Packets for the node itself keep their options.
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    if lookup::frontend(&key).is_none() {
        return Ok(XDP_PASS);
    }
    // Move the frame's start past the length of the options, and write the shorter headers there.
    frame.adjust_head(stripped.removed_len as i32).ok_or(Reason::AdjustRoomFailed)?;
    frame.put(0, stripped.headers).ok_or(Reason::AdjustRoomFailed)?;
    tail_call(&frame, abi::programs::RECIRCULATE)
}
