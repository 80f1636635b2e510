//! Tells senders by ICMP why a packet was not forwarded.

use abi::{Be32, PROTO_ICMP, Reason, TailCallState, Uplink};
use aya_ebpf::{macros::xdp, programs::XdpContext};
use packet::{
    Ipv4, L3,
    icmp::{self, ERROR_HEADROOM, ERROR_LEN, IcmpError},
    ipv6::{self, Ipv6},
    may_fragment,
};

use crate::{
    count,
    deliver::{enter, enter_host},
    edges,
    frame::{Frame, settle},
    maps::PARKED,
    six::send_home,
    tag,
    xdp_uplink::{endpoint, redirect, uplink},
};

#[xdp(frags)]
pub fn xdp_tell(ctx: XdpContext) -> u32 {
    settle(try_xdp_tell(&ctx))
}

/// Handles IPv6. Only packets that were too big for a network between two nodes come here, as they were
/// inside the tunnel.
#[inline(always)]
fn tell_six(frame: &mut Frame<'_>, parked: &TailCallState, uplink: &Uplink) -> Result<u32, Reason> {
    let mut ip = Ipv6::read(frame, L3).map_err(|_| Reason::Truncated)?;
    if ip.proto == Ipv6::PROTO_ICMP {
        return Err(Reason::TooBig);
    }
    ip.dst = edges::shown(uplink, ip.dst);
    ipv6::icmp::put_destination(frame, L3, ip.dst).ok_or(Reason::Truncated)?;
    frame.move_start(-(ipv6::ERROR_HEADROOM as i32)).ok_or(Reason::AdjustRoomFailed)?;
    ipv6::make_error(frame, &ip, ipv6::Error::TooBig(parked.mtu.max(MTU_MIN_IPV6))).ok_or(Reason::AdjustRoomFailed)?;
    frame.truncate(ipv6::ERROR_LEN).ok_or(Reason::AdjustRoomFailed)?;
    count::reason(Reason::IcmpTooBigSent);
    if ip.src.has_same_prefix(uplink.ipv6_prefix) {
        return tell_sender(frame, ip.src.embedded_ipv4(), uplink);
    }
    // By this node's routes: the frame's MAC addresses may have made room for something else (`packet::ipv6::put_dsr_half`).
    let answer = Ipv6 { src: ip.dst, dst: ip.src, proto: Ipv6::PROTO_ICMP, ..ip };
    send_home(frame, &answer, answer.src, uplink)
}

/// The MTU that every IPv6 network supports (RFC 8200, section 5).
const MTU_MIN_IPV6: u32 = 1_280;

#[inline(always)]
fn try_xdp_tell(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let parked = PARKED.get(0).ok_or(Reason::ProgramMissing)?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    let Ok(ip) = Ipv4::read(&frame, L3) else { return tell_six(&mut frame, parked, uplink) };
    let too_big = parked.reject_reason == Reason::TooBig as u32 + 1;
    // A packet that was taken out of an error about a tunnelled frame is not whole any more.
    if too_big
        && parked.kind == 0
        && let Some(inlet) = way_to_be_cut(&frame, uplink)
    {
        return Ok(inlet);
    }
    let error = if too_big { IcmpError::too_big(parked.mtu as u16) } else { IcmpError::TTL_EXPIRED };
    if ip.proto == PROTO_ICMP {
        return Err(if too_big { Reason::TooBig } else { Reason::TtlExpired }); // errors about errors could loop (RFC 1122, section 3.2.2)
    }
    frame.move_start(-(ERROR_HEADROOM as i32)).ok_or(Reason::AdjustRoomFailed)?;
    icmp::make_error(&mut frame, &ip, error).ok_or(Reason::AdjustRoomFailed)?;
    frame.truncate(ERROR_LEN).ok_or(Reason::AdjustRoomFailed)?;
    count::reason(if too_big { Reason::IcmpTooBigSent } else { Reason::IcmpTtlExpiredSent });
    tell_sender(&mut frame, ip.src, uplink)
}

/// The interface to which a packet is redirected that is too long for the tunnel and may be fragmented. XDP
/// cannot do that itself: it can only make one frame out of one.
#[inline(always)]
pub fn way_to_be_cut(frame: &Frame<'_>, uplink: &Uplink) -> Option<u32> {
    (uplink.host_veth != 0 && may_fragment(frame, L3)).then(|| redirect(uplink.host_veth))
}

/// Sends the ICMP error to an allocation on this node, to the node's own stack, or back to where the packet
/// came from.
#[inline(always)]
fn tell_sender(frame: &mut Frame<'_>, sender: Be32, uplink: &Uplink) -> Result<u32, Reason> {
    if sender == uplink.addr || sender == uplink.overlay_addr {
        return enter_host(frame, uplink, true);
    }
    match endpoint(sender) {
        Some(sender) => enter(frame, sender),
        None => tag::answer_as_it_is(frame),
    }
}
