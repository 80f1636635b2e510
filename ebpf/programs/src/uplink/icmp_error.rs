//! Sends "packet too big" and "time exceeded" for packets that were not forwarded. The packet
//! itself becomes the error, and the tail call state says which one.

use crate::{
    shared::{
        external_addrs,
        ip::redirect,
        lookup::{endpoint, uplink},
        maps::TAIL_CALL_STATE,
        telemetry::metrics,
    },
    uplink::{
        forward::{Arrival, Peer, to_endpoint, to_host},
        frame::{Frame, entry_points},
        ipv6::send_routed,
    },
};
use abi::{Be32, MTU_MIN_IPV6, PROTO_ICMP, Reason, TailCallState, Uplink};
use packet::{
    Ipv4, L3,
    icmp::{self, ERROR_HEADROOM, ERROR_LEN, IcmpError},
    ipv6::{self, Ipv6},
    may_fragment,
};

entry_points! {
    /// Answers the current packet with an ICMP error, or has it fragmented if that is allowed.
    xdp_icmp_error, tc_in_icmp_error => try_icmp_error
}

#[inline(always)]
fn try_icmp_error(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = TAIL_CALL_STATE.get(0).ok_or(Reason::ProgramMissing)?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    let Ok(ip) = Ipv4::read(frame, L3) else { return send_too_big_v6(frame, state, uplink) };
    let is_too_big = state.reject_reason == Reason::TooBig.code();

    // Prefer fragmentation to an error. A packet that has a tunnel's `kind` was extracted from an
    // error about a tunnelled frame; it is truncated, so it cannot be fragmented.
    if is_too_big
        && state.kind == 0
        && let Some(action) = redirect_for_fragmentation(frame, uplink)
    {
        return Ok(action);
    }

    // Turn the packet into the error.
    let error = if is_too_big { IcmpError::too_big(state.mtu as u16) } else { IcmpError::TTL_EXPIRED };
    if ip.proto == PROTO_ICMP {
        // Errors about errors could loop (RFC 1122, section 3.2.2).
        return Err(if is_too_big { Reason::TooBig } else { Reason::TtlExpired });
    }
    frame.make_room_for_error(ERROR_HEADROOM, ERROR_LEN).ok_or(Reason::AdjustRoomFailed)?;
    icmp::make_error(frame, &ip, error).ok_or(Reason::AdjustRoomFailed)?;
    metrics::reason(if is_too_big { Reason::IcmpTooBigSent } else { Reason::IcmpTtlExpiredSent });
    send_error(frame, ip.src, uplink)
}

/// Sends "packet too big" for an IPv6 packet. Only packets that were too big for a network between
/// two nodes come here, in the form that they had inside the tunnel.
#[inline(always)]
fn send_too_big_v6(frame: &mut impl Frame, state: &TailCallState, uplink: &Uplink) -> Result<u32, Reason> {
    let mut ip = Ipv6::read(frame, L3).map_err(|_| Reason::Truncated)?;
    // Errors about errors could loop (RFC 4443, section 2.4).
    if ip.proto == Ipv6::PROTO_ICMP {
        return Err(Reason::TooBig);
    }

    // Quote the packet as its sender wrote it, and put the error's headers in front.
    ip.dst = external_addrs::to_external(uplink, ip.dst);
    ipv6::icmp::put_destination(frame, L3, ip.dst).ok_or(Reason::Truncated)?;
    frame.make_room_for_error(ipv6::ERROR_HEADROOM, ipv6::ERROR_LEN).ok_or(Reason::AdjustRoomFailed)?;
    ipv6::make_error(frame, &ip, ipv6::Error::TooBig(state.mtu.max(MTU_MIN_IPV6))).ok_or(Reason::AdjustRoomFailed)?;
    metrics::reason(Reason::IcmpTooBigSent);

    // Deliver the error to an allocation or to an external client.
    if ip.src.has_same_prefix(uplink.ipv6_prefix) {
        return send_error(frame, ip.src.embedded_ipv4(), uplink);
    }
    // Use this node's routes: the frame's MAC addresses may have been overwritten
    // (`packet::ipv6::put_dsr_half`).
    let error = Ipv6 { src: ip.dst, dst: ip.src, proto: Ipv6::PROTO_ICMP, ..ip };
    send_routed(frame, &error, error.src, uplink, Peer::Client)
}

/// Redirects a packet that is too long for the tunnel to the host veth, if it may be fragmented.
/// `tc_fragment` does that there, because XDP cannot turn one frame into two.
#[inline(always)]
pub fn redirect_for_fragmentation(frame: &mut impl Frame, uplink: &Uplink) -> Option<u32> {
    (uplink.host_veth != 0 && may_fragment(frame, L3) && frame.set_tag(0).is_ok()).then(|| redirect(uplink.host_veth))
}

/// Sends the ICMP error to an allocation on this node, to the node's own stack, or back to where
/// the packet came from.
#[inline(always)]
fn send_error(frame: &mut impl Frame, sender: Be32, uplink: &Uplink) -> Result<u32, Reason> {
    if sender == uplink.addr || sender == uplink.overlay_addr {
        return to_host(frame, uplink, Arrival::Tunnelled);
    }
    match endpoint(sender) {
        Some(sender) => to_endpoint(frame, sender),
        None => frame.send_back(),
    }
}
