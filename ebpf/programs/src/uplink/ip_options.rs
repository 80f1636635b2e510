//! IPv4 options in packets from clients. Packets for a service lose their options and are then
//! processed like any other.

use crate::{
    shared::lookup,
    uplink::frame::{Frame, PASS, entry_points, tail_call},
};
use abi::{Reason, VipKey};
use packet::{Ipv4, L3, Skip, without_options};

entry_points! {
    /// Strips the IPv4 options of a packet for a service, and runs `xdp_uplink` again.
    xdp_options, tc_in_options => try_options
}

#[inline(always)]
fn try_options(frame: &mut impl Frame) -> Result<u32, Reason> {
    let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::Truncated)?;
    let (stripped, l4) = match without_options(frame) {
        Ok(found) => found,
        Err(Skip::Transport) => return Ok(PASS),
        Err(Skip::Truncated) => return Err(Reason::Truncated),
        Err(_) => return Err(Reason::Ipv4Options),
    };

    // Packets for the node itself keep their options.
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    if lookup::frontend(&key).is_none() {
        return Ok(PASS);
    }
    // Move the frame's start past the length of the options, and write the shorter headers there.
    frame.pop(stripped.removed_len).ok_or(Reason::AdjustRoomFailed)?;
    frame.put(0, stripped.headers).ok_or(Reason::AdjustRoomFailed)?;
    tail_call(frame, abi::programs::RECIRCULATE)
}
