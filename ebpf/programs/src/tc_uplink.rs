//! Replies of backends in the node's own network namespace, which leave its network stack through the uplink
//! or into an allocation.
//!
//! These packets come from the local stack: their checksum may be incomplete (the helpers know), they may be
//! bundles that are segmented later, and their link-layer header is already right for clients that reached
//! this node directly.
//!
//! Everything else that leaves by the uplink passes here, too. What would reach another node's tunnel must come from this
//! node's programs, from a node behind this one, or from another program's tunnel.

use abi::{Be16, Be32, PROTO_ICMP, Reason, Uplink, programs};
use aya_ebpf::{bindings::TC_ACT_UNSPEC, macros::classifier, programs::TcContext};
use packet::{
    Bytes, GENEVE_PORT, IPV4, Ipv4, L3, OUTER, Skip, TCP_SYN, Transport, ether_type, may_fragment, parse_tunnel,
};

use crate::{
    flow, mtu, near,
    tc::{self, Back, Payload, Skb},
    xdp_uplink::{AF_INET, redirect},
};

#[classifier]
pub fn tc_uplink(ctx: TcContext) -> i32 {
    tc::settle(try_tc_uplink(&ctx))
}

#[inline(always)]
fn try_tc_uplink(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = tc::uplink() else { return Ok(TC_ACT_UNSPEC) };
    let skb = Skb { ctx };
    tc::pull(ctx, tc::HEADERS);
    match ether_type(&skb) {
        Ok(()) => {}
        Err(Skip::Ipv6) => return Ok(tc::hand_on(ctx, programs::TC_V6_UPLINK)),
        Err(_) => return Ok(TC_ACT_UNSPEC),
    }
    if skb.get::<2>(tc::DESTINATION_PORT) == Some(GENEVE_PORT.to_bytes())
        && let Ok(ip) = Ipv4::parse(&skb, L3)
        && let Ok(l4) = Transport::parse(&skb, L3, &ip)
        && tc::is_for_tunnel(&ip, &l4)
    {
        return if is_forged(ctx, &ip, l4.src_port, uplink) { Err(Reason::SourceSpoofed) } else { Ok(TC_ACT_UNSPEC) };
    }
    if !Ipv4::parse_any(&skb, L3).is_ok_and(|ip| ip.src == uplink.addr) {
        return Ok(TC_ACT_UNSPEC);
    }
    let ip = match Ipv4::parse(&skb, L3) {
        Ok(ip) if ip.proto != PROTO_ICMP => ip,
        Ok(_) | Err(Skip::Fragment) => return Ok(tc::hand_on(ctx, programs::TC_ICMP_FRAG)),
        Err(Skip::Options) => return Ok(tc::hand_on(ctx, programs::TC_OPTIONS)),
        Err(_) => return Ok(TC_ACT_UNSPEC),
    };
    let Ok(l4) = Transport::parse(&skb, L3, &ip) else { return Ok(TC_ACT_UNSPEC) };
    let Some(flow) = flow::of_live_reply(tc::key_of_reply(&ip, &l4, uplink), &l4)? else { return Ok(TC_ACT_UNSPEC) };
    let by_tunnel = !flow.is_direct() && !flow.entry().is_zero() && flow.entry() != uplink.addr;
    if mtu::is_exceeded_by_reply(ctx, ip.total_len as u32, flow.way_back(), uplink) {
        // The way to the program that fragments the packet also completes its checksum.
        return if uplink.host_veth != 0 && may_fragment(&skb, L3) {
            Ok(redirect(uplink.host_veth) as i32)
        } else {
            mtu::answer_too_big(ctx, mtu::to_entry(flow.entry(), uplink))
        };
    }
    tc::restore(ctx, &ip, &l4, &flow)?;
    // Clamp whatever way the flow takes now: later it may come through another node's tunnel.
    if l4.is_tcp() && l4.flags & TCP_SYN != 0 {
        let max = mtu::mss(mtu::to_entry(flow.entry(), uplink), IPV4);
        tc::clamp_mss(ctx, L3 + IPV4, max).map_err(|_| Reason::AdjustRoomFailed)?;
    }
    if !by_tunnel {
        return Ok(TC_ACT_UNSPEC);
    }
    tc::wrap_reply(ctx, Payload::ipv4(&ip), &Back::of(&ip, &l4, &flow, uplink), uplink).map(|()| TC_ACT_UNSPEC)
}

/// Whether a packet to another node's tunnel would be taken for this node's there, but is somebody else's: a container's
/// in Docker's own network, or a process's.
#[inline(always)]
fn is_forged(ctx: &TcContext, ip: &Ipv4, src_port: Be16, uplink: &Uplink) -> bool {
    let skb = ctx.skb.skb;
    // SAFETY: the context is the one the program was called with. Fields are read alone, as in `tc::ifindex`.
    let (mark, came_by) =
        unsafe { ((&raw const (*skb).mark).read_volatile(), (&raw const (*skb).ingress_ifindex).read_volatile()) };
    if mark == tc::TUNNELLED {
        ctx.set_mark(0);
        return false;
    }
    // The agent's probes have no room for a frame.
    if ctx.len() as usize <= OUTER {
        return false;
    }
    tc::pull(ctx, OUTER);
    // Other programs' frames look different. Only the first datagram of a bundle (UDP_SEGMENT) can be looked at.
    let may_be_taken =
        parse_tunnel(&Skb { ctx }).is_ok() || tc::is_bundle(ctx) && (came_by != 0 || is_sent_from(ctx, src_port));
    may_be_taken && !(came_by != 0 && is_node_behind(ctx, ip.src, came_by, uplink))
}

/// Whether the address is another node's that this one is the router of, such as a virtual machine's, and packets to it
/// would leave by this interface.
#[inline(always)]
fn is_node_behind(ctx: &TcContext, src: Be32, came_by: u32, uplink: &Uplink) -> bool {
    near::node(src).is_some() && tc::route(ctx, AF_INET, [src.raw(), 0, 0, 0], uplink) == Some(came_by)
}

/// Whether the packet comes from a socket with this port, and not from a tunnel around another socket's packet.
#[inline(always)]
fn is_sent_from(ctx: &TcContext, port: Be16) -> bool {
    // SAFETY: as above; the socket lives as long as its packet.
    unsafe {
        let socket = (&raw const (*ctx.skb.skb).__bindgen_anon_2.sk).read_volatile();
        !socket.is_null() && (&raw const (*socket).src_port).read_volatile() == port.get() as u32
    }
}
