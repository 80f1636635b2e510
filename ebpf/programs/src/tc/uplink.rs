//! Replies of backends in the node's own network namespace, which leave its network stack through
//! the uplink or into an allocation.
//!
//! These packets come from the local stack: their checksum may be incomplete (the helpers know),
//! they may be GSO packets, and their link-layer header is already right for clients that reached
//! this node directly.
//!
//! Everything else that leaves by the uplink passes here, too. What would reach another node's
//! tunnel must come from this node's programs, from a node behind this one, or from another
//! program's tunnel. The resolver's responses grant their clients a [lease](dns_leases).

use crate::{
    shared::{
        dns_leases, flow_table,
        ip::{AF_INET, redirect},
        lookup, mtu,
    },
    tc::{self, Payload, ReturnPath, Skb, interfaces::send_host_reply, pmtu},
};
use abi::{Be16, Be32, PROTO_ICMP, PROTO_UDP, Reason, Uplink, programs};
use aya_ebpf::{bindings::TC_ACT_UNSPEC, macros::classifier, programs::TcContext};
use packet::{
    Bytes, GENEVE_PORT, IPV4, Ipv4, Kind, L3, OUTER, Skip, TCP_SYN, Transport, ether_type, may_fragment, parse_tunnel,
};

/// Translates the replies of backends in the node's own network namespace, and guards the tunnel.
#[classifier]
pub fn tc_uplink(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_uplink(&ctx))
}

#[inline(always)]
fn try_tc_uplink(ctx: &TcContext) -> Result<i32, Reason> {
    if tc::take_finished(ctx) {
        return Ok(TC_ACT_UNSPEC);
    }
    let Some(uplink) = lookup::uplink() else { return Ok(TC_ACT_UNSPEC) };
    let skb = Skb { ctx };
    tc::pull(ctx, tc::HEADERS);
    match ether_type(&skb) {
        Ok(()) => {}
        Err(Skip::Ipv6) => return Ok(tc::tail_call_or_pass(ctx, programs::TC_V6_UPLINK)),
        Err(_) => return Ok(TC_ACT_UNSPEC),
    }

    // Guard the tunnel: other nodes trust what reaches their Geneve port from this node.
    if skb.get::<2>(tc::DESTINATION_PORT) == Some(GENEVE_PORT.to_bytes())
        && let Ok(ip) = Ipv4::parse(&skb, L3)
        && let Ok(l4) = Transport::parse(&skb, L3, &ip)
        && tc::is_for_tunnel(&ip, &l4)
    {
        return if is_spoofed(ctx, &ip, l4.src_port, uplink) { Err(Reason::SourceSpoofed) } else { Ok(TC_ACT_UNSPEC) };
    }

    // Replies of allocations have the node's address too, but need no second search for their flow.
    if is_redirected_from_veth(ctx) {
        return Ok(TC_ACT_UNSPEC);
    }

    // Let XDP answer the clients that the resolver answers.
    if let Some(ip) = resolver_response(ctx, uplink) {
        dns_leases::grant(ip.dst, ip.src);
    }

    // Find the flow that the packet is a reply of. Only packets from the node's own address can
    // have one.
    if !Ipv4::parse_any(&skb, L3).is_ok_and(|ip| ip.src == uplink.addr) {
        return Ok(TC_ACT_UNSPEC);
    }
    let ip = match Ipv4::parse(&skb, L3) {
        Ok(ip) if ip.proto != PROTO_ICMP => ip,
        Ok(_) | Err(Skip::Fragment) => return Ok(tc::tail_call_or_pass(ctx, programs::TC_ICMP_FRAG)),
        Err(Skip::Options) => return Ok(tc::tail_call_or_pass(ctx, programs::TC_OPTIONS)),
        Err(_) => return Ok(TC_ACT_UNSPEC),
    };
    let Ok(l4) = Transport::parse(&skb, L3, &ip) else { return Ok(TC_ACT_UNSPEC) };
    let Some(flow) = flow_table::lookup_host_reply(tc::key_of_reply(&ip, &l4, uplink), &l4)? else {
        return Ok(TC_ACT_UNSPEC);
    };
    let flow = flow.without_lost_entry(l4.proto, uplink.addr);

    // Check the size before the translation, because an ICMP error must quote the packet as the
    // backend sent it.
    let is_tunnelled = !flow.is_dsr() && !flow.entry().is_zero() && flow.entry() != uplink.addr;
    if pmtu::is_exceeded_by_reply(ctx, ip.total_len as u32, flow.return_node(), uplink) {
        // The path to the fragmenting program also completes the packet's checksum.
        return if uplink.host_veth != 0 && may_fragment(&skb, L3) {
            Ok(redirect(uplink.host_veth) as i32)
        } else {
            pmtu::send_too_big(ctx, mtu::to_entry(flow.entry(), uplink))
        };
    }

    // Translate the reply. The stack has routed it to the client, so it needs a tunnel only if it
    // must return through another node.
    tc::reverse_nat(ctx, &ip, &l4, &flow, uplink)?;
    // The MSS is clamped whatever the flow's current path is, because the flow may later come
    // through another node's tunnel.
    if l4.is_tcp() && l4.flags & TCP_SYN != 0 {
        let max = mtu::mss(mtu::to_entry(flow.entry(), uplink), IPV4);
        tc::clamp_mss(ctx, L3 + IPV4, max).map_err(|_| Reason::AdjustRoomFailed)?;
    }
    if !is_tunnelled {
        return Ok(send_host_reply(ctx, &ip, uplink));
    }
    tc::encapsulate_reply(ctx, Payload::ipv4(&ip), &ReturnPath::of(&ip, &l4, &flow, uplink), uplink)
        .map(|()| tc::wireguard::encrypt_or_pass(ctx, uplink))
}

/// Whether the program at a veth has sent the packet here, and so has translated it already.
///
/// Such a packet has arrived at an interface, unlike the node's own, and still belongs to its
/// socket. The network stack takes a packet from its socket before it forwards it (`ip_rcv_core`).
#[inline(always)]
fn is_redirected_from_veth(ctx: &TcContext) -> bool {
    // SAFETY: the context is the one the program was called with. The load stays separate, as in
    // `tc::ifindex`.
    tc::ingress_ifindex(ctx) != 0
        && unsafe { !(&raw const (*ctx.skb.skb).__bindgen_anon_2.sk).read_volatile().is_null() }
}

/// The packet's header, if the resolver's socket has sent it and it leaves by the uplink. A packet
/// that the node only forwards may have the same source, after NAT for a container.
#[inline(always)]
fn resolver_response(ctx: &TcContext, uplink: &Uplink) -> Option<Ipv4> {
    let skb = Skb { ctx };
    let port = dns_leases::port()?;
    if skb.get::<2>(tc::PORTS)? != port.to_bytes() {
        return None;
    }
    let ip = Ipv4::parse(&skb, L3).ok()?;
    let is_from_listener = ip.proto == PROTO_UDP && dns_leases::is_listener(ip.src, port);
    let is_from_local_socket = tc::ingress_ifindex(ctx) == 0 && is_sent_from(ctx, port);
    (is_from_listener && is_from_local_socket && tc::ifindex(ctx) == uplink.ifindex).then_some(ip)
}

/// Whether a packet to another node's tunnel port would be accepted there as this node's, although
/// a process or a container in Docker's own network sent it.
#[inline(always)]
fn is_spoofed(ctx: &TcContext, ip: &Ipv4, src_port: Be16, uplink: &Uplink) -> bool {
    let ingress_ifindex = tc::ingress_ifindex(ctx);
    // A packet without padding, such as a liveness probe, is too short to contain a frame.
    if ctx.len() as usize <= OUTER {
        return false;
    }
    tc::pull(ctx, OUTER);
    // Other programs' Geneve frames have a different format, and may pass. So may a padded probe,
    // which is only ever sent back. Only the first datagram of a GSO packet (UDP_SEGMENT) can be
    // inspected, so the others are assumed to be forged.
    let may_be_accepted = match parse_tunnel(&Skb { ctx }) {
        Ok(inner) => !matches!(inner.kind, Kind::Probe) || tc::is_gso(ctx),
        Err(_) => tc::is_gso(ctx) && (ingress_ifindex != 0 || is_sent_from(ctx, src_port)),
    };
    may_be_accepted && !(ingress_ifindex != 0 && is_node_behind(ctx, ip.src, ingress_ifindex, uplink))
}

/// Whether the address belongs to a node that this one routes for, such as a virtual machine, and
/// packets to it would leave by this interface.
#[inline(always)]
fn is_node_behind(ctx: &TcContext, src: Be32, ingress_ifindex: u32, uplink: &Uplink) -> bool {
    lookup::node(src).is_some() && tc::route(ctx, AF_INET, [src.raw(), 0, 0, 0], uplink) == Some(ingress_ifindex)
}

/// Whether the packet comes from a socket with this port, and not from a tunnel around another
/// socket's packet.
#[inline(always)]
fn is_sent_from(ctx: &TcContext, port: Be16) -> bool {
    // SAFETY: the context is the one the program was called with, and the socket lives as long as
    // its packet.
    unsafe {
        let socket = (&raw const (*ctx.skb.skb).__bindgen_anon_2.sk).read_volatile();
        !socket.is_null() && (&raw const (*socket).src_port).read_volatile() == port.get() as u32
    }
}
