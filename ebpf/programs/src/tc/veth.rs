//! The program that sees every packet that leaves an allocation, at the host side of its veth.
//!
//! ```text
//! check the source ─┬─ a backend's reply ──> on_reply: back along the path of its flow
//!                   ├─ for a service ──────> tc_service
//!                   ├─ a DNS query ────────> tc_dns
//!                   ├─ IPv6, ICMP, fragments, options ──> tail calls
//!                   └─ anything else ──────> on_other: an allocation, a tunnel or the stack
//! ```

use crate::{
    shared::{
        admission::tail_call_state,
        flow_table::{self, FlowEntry},
        host_sockets,
        ip::AF_INET,
        lookup::{self, endpoint},
        maps::{BLOCKS, NODES},
        mtu,
        telemetry::events,
        wireguard,
    },
    tc::{
        self, Payload, ReturnPath, Skb,
        interfaces::{send_by_port_interface, send_host_reply},
        offload, pmtu, service,
    },
};
use abi::{Be16, Be32, NODE_ROUTED, NODE_SELF, PROTO_ICMP, Reason, TailCallState, Uplink, VipKey, block_of, programs};
use aya_ebpf::{
    bindings::TC_ACT_UNSPEC,
    helpers::{bpf_redirect, bpf_redirect_neigh},
    macros::classifier,
    programs::TcContext,
};
use packet::{
    Bytes, DNS_PORT, FlowHash, IPV4, Ipv4, Kind, L3, Rewrite, Skip, TCP_SYN, Target, Transport, ether_type, rewrite,
};

/// Offset of the source address in an IPv4 frame.
const SOURCE: usize = L3 + 12;

#[classifier]
pub fn tc_veth(ctx: TcContext) -> i32 {
    run(&ctx)
}

/// The whole program, as a function that the benchmarks can wrap.
#[inline(always)]
pub fn run(ctx: &TcContext) -> i32 {
    tc::verdict(try_tc_veth(ctx))
}

#[inline(always)]
fn try_tc_veth(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = lookup::uplink() else { return Ok(TC_ACT_UNSPEC) };
    events::clear_packet();
    let skb = Skb { ctx };
    tc::pull(ctx, tc::HEADERS);

    // Check the frame's type and its source address.
    match ether_type(&skb) {
        Ok(()) => {}
        Err(Skip::Ipv6) => return Ok(tc::tail_call_or_pass(ctx, programs::TC_V6)),
        // Allocations have no VLANs. The network stack would look behind the tag, and so bypass the
        // check of the source address.
        Err(Skip::Vlan) => return Err(Reason::SourceSpoofed),
        Err(_) => return Ok(TC_ACT_UNSPEC),
    }
    if let Some(src) = skb.get::<4>(SOURCE) {
        tc::check_source(ctx, Be32::from_bytes(src), uplink)?;
    }

    // Handle what concerns a service. If a program for a rare kind of packet is not loaded, the
    // packet falls through.
    match Ipv4::parse(&skb, L3) {
        Ok(ip) if ip.proto == PROTO_ICMP => {
            tc::tail_call_or_pass(ctx, programs::TC_ICMP_FRAG);
        }
        Ok(ip) => {
            if let Ok(l4) = Transport::parse(&skb, L3, &ip) {
                // A backend's reply goes back along the path of its flow.
                let is_from_host = ip.src == uplink.overlay_addr;
                if let Some(flow) = flow_table::lookup_reply(is_from_host, tc::key_of_reply(&ip, &l4, uplink), &l4)? {
                    let flow = flow.without_lost_entry(l4.proto, uplink.addr);
                    if pmtu::is_exceeded_by_reply(ctx, ip.total_len as u32, flow.return_node(), uplink) {
                        // That program records the way for later fragments, and then has the reply
                        // fragmented.
                        return tc::tail_call(ctx, programs::TC_ICMP_FRAG);
                    }
                    // The client's segments must fit the tunnel from the entry node.
                    if l4.flags & TCP_SYN != 0
                        && let Some(max) = mtu::lower_mss(flow.entry(), IPV4, uplink)
                    {
                        tc::clamp_mss(ctx, L3 + IPV4, max).map_err(|_| Reason::AdjustRoomFailed)?;
                    }
                    return on_reply(ctx, &ip, &l4, &flow, uplink);
                }
                if is_for_service(&ip, &l4) {
                    return tc::tail_call(ctx, programs::TC_SERVICE);
                }
                // Datagrams to the node itself.
                if ip.dst == uplink.overlay_addr && !l4.is_tcp() {
                    // This comes first, so that another process that has bound port 53 gets the
                    // queries.
                    if host_sockets::is_wildcard_bound(ctx, &ip, &l4) {
                        let base = TailCallState { client: ip.src, original_dst: ip.dst, ..TailCallState::default() };
                        return service::to_wildcard_socket(ctx, base, &l4, uplink);
                    }
                    if l4.dst_port == DNS_PORT {
                        events::set_packet(ip.src, ip.dst, &l4);
                        return Ok(tc::tail_call_or_pass(ctx, programs::TC_DNS));
                    }
                }
                // The packet would leave with this node's address, so another node would accept it
                // as a tunnelled frame.
                if tc::is_for_tunnel(&ip, &l4) {
                    return Err(Reason::SourceSpoofed);
                }
            }
        }
        Err(Skip::Fragment) => {
            tc::tail_call_or_pass(ctx, programs::TC_ICMP_FRAG);
        }
        Err(Skip::Options) => {
            tc::tail_call_or_pass(ctx, programs::TC_OPTIONS);
        }
        Err(_) => {}
    }

    // The packet is ordinary traffic.
    match Ipv4::parse_any(&skb, L3) {
        Ok(ip) => on_other(ctx, &ip, uplink),
        Err(_) => Ok(TC_ACT_UNSPEC),
    }
}

/// Whether the packet is for a service although the socket hooks did not redirect it.
#[inline(always)]
pub fn is_for_service(ip: &Ipv4, l4: &Transport) -> bool {
    lookup::frontend(&VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 }).is_some()
}

/// Rewrites a reply to come from the original destination, and sends it back through its entry
/// node.
#[inline(always)]
pub fn on_reply(ctx: &TcContext, ip: &Ipv4, l4: &Transport, flow: &FlowEntry, uplink: &Uplink) -> Result<i32, Reason> {
    check_ttl(ip)?;
    // The node's own replies are translated through the kernel's checksum helpers, and those of
    // allocations in place.
    if tc::sender(ip, uplink) == uplink.addr {
        tc::reverse_nat(ctx, ip, l4, flow, uplink)?;
    } else {
        let src_port = flow.original_dst_port();
        let dst_port = flow.original_src_port();
        let restored = Rewrite { src: flow.original_dst(), dst: ip.dst, src_port, dst_port };
        rewrite(&mut Skb { ctx }, L3, ip, l4, &restored).ok_or(Reason::AdjustRoomFailed)?;
        offload::repair(ctx, l4)?;
    }
    send_reply(ctx, ip, &ReturnPath::of(ip, l4, flow, uplink), uplink)
}

/// Sends a reverse-translated reply to its client, along the path of its flow.
#[inline(always)]
pub fn send_reply(ctx: &TcContext, ip: &Ipv4, path: &ReturnPath, uplink: &Uplink) -> Result<i32, Reason> {
    if path.entry.is_zero() && ip.src == uplink.addr {
        return Ok(send_host_reply(ctx, ip, uplink));
    }
    if path.entry.is_zero()
        && let Some(action) = send_by_port_interface(ctx, uplink)
    {
        return Ok(action);
    }
    // The client reached this node directly, or the flow uses DSR.
    if path.entry.is_zero() {
        return Ok(redirect_neigh(tc::egress_ifindex(ctx, AF_INET, [ip.dst.raw(), 0, 0, 0], uplink)));
    }
    // The client is an allocation or a process of this node.
    if path.entry == uplink.addr {
        return to_local_client(ctx, ip.src);
    }
    tc::encapsulate_reply(ctx, Payload::ipv4(ip), path, uplink).map(|()| send_tunnelled(ctx, uplink))
}

/// Sends the packet out of an interface, to the next hop towards its destination.
#[inline(always)]
pub fn redirect_neigh(ifindex: u32) -> i32 {
    // SAFETY: no parameters are given: the helper routes by the packet's destination.
    unsafe { bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0) as i32 }
}

/// Delivers a reverse-translated reply to a client on this node, which may be the sender itself.
#[inline(always)]
pub fn to_local_client(ctx: &TcContext, sender: Be32) -> Result<i32, Reason> {
    tail_call_state()?.target = sender;
    tc::tail_call(ctx, programs::TC_LOCAL_REPLY)
}

/// Routes a packet that is neither a reply nor for a service. Destinations outside the overlay are
/// left to the node's stack.
#[inline(always)]
pub fn on_other(ctx: &TcContext, ip: &Ipv4, uplink: &Uplink) -> Result<i32, Reason> {
    // SAFETY: the value is copied at once.
    let Some(&node) = (unsafe { BLOCKS.get(block_of(ip.dst)) }) else { return Ok(TC_ACT_UNSPEC) };
    if node == NODE_SELF {
        // Deliver from veth to veth, which bypasses the node's firewall. Two kinds of packet are
        // left alone: the stack answers those without a hop left, and those that come from the
        // stack are on their way in already.
        let interface = tc::ifindex(ctx);
        let neighbour = endpoint(ip.dst).filter(|to| ip.ttl > 1 && to.ifindex != interface);
        let Some(neighbour) = neighbour else { return Ok(TC_ACT_UNSPEC) };
        return tc::dec_ttl(ctx).and_then(|()| tc::to_endpoint(ctx, &neighbour));
    }

    // The destination is on another node, which is reached by native routing or through the tunnel.
    check_ttl(ip)?;
    let peer = NODES.get(node).ok_or(Reason::NodeUnresolved)?;
    // Until the agent has published its first routing, the maps may be those of an agent that
    // routed natively without WireGuard.
    let is_routed = peer.flags & NODE_ROUTED != 0 && !wireguard::is_enabled();
    // The node's own packet is leaving by the native route already. If it were sent to the uplink
    // again, it would come back here.
    if is_routed && ip.src == uplink.addr && tc::ifindex(ctx) == uplink.ifindex {
        return Ok(TC_ACT_UNSPEC);
    }
    let len_max = if is_routed { peer.mtu(uplink) as u32 } else { mtu::inner(peer.mtu(uplink)) };
    if pmtu::is_exceeded(ctx, ip.total_len as u32, len_max) {
        return pmtu::fragment(ctx, len_max);
    }
    let hash = hash_of(&Skb { ctx }, ip);
    tc::dec_ttl(ctx)?;
    if is_routed {
        return Ok(redirect_neigh(uplink.ifindex));
    }
    tc::encapsulate(ctx, Payload::ipv4(ip), uplink, node, hash.tunnel_port(), Kind::Plain, Target::default())?;
    Ok(send_tunnelled(ctx, uplink))
}

/// The hash by which networks and cards spread traffic between allocations. For fragments, it uses
/// only what all fragments of a packet share.
#[inline(always)]
fn hash_of(skb: &Skb<'_>, ip: &Ipv4) -> FlowHash {
    let transport = Ipv4::parse(skb, L3).and_then(|ip| Transport::parse(skb, L3, &ip));
    let (src_port, dst_port) = match transport {
        Ok(l4) => (l4.src_port, l4.dst_port),
        Err(_) => (Be16::new(ip.proto as u16), Be16::default()),
    };
    FlowHash::of(ip.src, src_port, ip.dst, dst_port)
}

/// Sends a frame to another node's tunnel: through WireGuard, or marked for the uplink's program as
/// this node's own.
#[inline(always)]
pub fn send_tunnelled(ctx: &TcContext, uplink: &Uplink) -> i32 {
    if wireguard::is_enabled() {
        // SAFETY: the helper has no preconditions.
        return unsafe { bpf_redirect(wireguard::device(), 0) as i32 };
    }
    tc::send_finished(ctx, uplink.ifindex)
}

/// Fails if the packet may not be forwarded any further.
#[inline(always)]
pub fn check_ttl(ip: &Ipv4) -> Result<(), Reason> {
    if ip.ttl > 1 { Ok(()) } else { Err(Reason::TtlExpired) }
}
