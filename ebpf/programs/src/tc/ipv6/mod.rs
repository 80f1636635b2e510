//! IPv6 packets from allocations, and from the node's own processes. The programs are the
//! counterparts of `tc_veth` and `tc_uplink`, and find everything by the IPv4 addresses inside
//! mapped addresses.

mod icmp_frag;

use crate::{
    shared::{
        external_addrs,
        flow_table::{self, FlowEntry},
        hairpin, host_sockets,
        ip::{AF_INET6, to_words},
        lookup::{self, endpoint, uplink_v6},
        maps::BLOCKS,
        mtu,
    },
    tc::{
        self, Payload, ReturnPath, Skb,
        interfaces::send_by_port_interface,
        pmtu, service,
        veth::{redirect_neigh, send_tunnelled, to_local_client},
    },
};
use abi::{
    Be16, Be32, Ip6, NODE_SELF, PROTO_TCP, PROTO_UDP, Reason, TailCallState, UPLINK_INTENTIONS, Uplink, VipKey,
    block_of, is_entry_node_addr, programs,
};
use aya_ebpf::{bindings::TC_ACT_UNSPEC, macros::classifier, programs::TcContext};
use packet::{
    Bytes, Checksum, ETHERNET, FlowHash, Kind, L3, Skip, TCP, TCP_SYN, Target, Transport,
    ipv6::{
        self, Digest, IPV6, Ipv6,
        icmp::{put_destination, put_source},
    },
};

/// How much of a frame has to be in linear memory.
pub const HEADERS: usize = ETHERNET + IPV6 + TCP;
/// Offset of the hop limit in a frame.
const HOP_LIMIT: usize = L3 + 7;

/// Handles an IPv6 packet at an allocation's veth: a reply, a packet for a service, or ordinary
/// traffic.
#[classifier]
pub fn tc_v6(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_v6(&ctx))
}

#[inline(always)]
fn try_tc_v6(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = uplink_v6() else { return Ok(TC_ACT_UNSPEC) };
    let skb = Skb { ctx };
    tc::pull(ctx, HEADERS);
    let Ok(header) = Ipv6::parse(&skb, L3) else { return Ok(TC_ACT_UNSPEC) };

    // Check the source. An external address of the node counts as the node's own.
    if !header.src.has_same_prefix(uplink.ipv6_prefix) {
        if external_addrs::ipv4_key(uplink, header.src).is_some() {
            tc::check_source(ctx, uplink.addr, uplink)?;
        }
        return on_other(ctx, &header, uplink);
    }
    tc::check_source(ctx, header.src.embedded_ipv4(), uplink)?;
    match header.parse_transport(&skb, L3) {
        Ok((ip, l4)) => {
            let is_from_host = sender(&ip, uplink) == uplink.addr;
            // A backend's reply goes back along the path of its flow.
            if let Some(flow) = flow_table::lookup_reply(is_from_host, key_of_reply(&ip, &l4, uplink), &l4)? {
                let flow = flow.without_lost_entry(l4.proto, uplink.addr);
                // The client's segments must fit the tunnel from the entry node. A SYN with
                // extension headers keeps its MSS.
                if l4.flags & TCP_SYN != 0
                    && header.proto == PROTO_TCP
                    && let Some(max) = mtu::lower_mss(flow.entry(), IPV6, uplink)
                {
                    tc::clamp_mss(ctx, L3 + IPV6, max).map_err(|_| Reason::AdjustRoomFailed)?;
                }
                return on_reply(ctx, &ip, &l4, &flow, uplink);
            }
            if is_for_service(&ip, &l4, uplink) {
                return tc::tail_call(ctx, programs::TC_V6_SERVICE);
            }
            // A socket at the wildcard address would answer from the node's other address.
            if ip.dst == uplink.ipv6_prefix.map_ipv4(uplink.overlay_addr)
                && !l4.is_tcp()
                && host_sockets::is_wildcard_bound_v6(ctx, &ip, &l4)
            {
                let digest = Digest::of(ip.src, uplink.seed).word();
                let base = TailCallState { digest, original_dst: uplink.overlay_addr, ..TailCallState::default() };
                return service::to_wildcard_socket(ctx, base, &l4, uplink);
            }
        }
        Err(Skip::Transport | Skip::Fragment) => {
            tc::tail_call_or_pass(ctx, programs::TC_V6_ICMP_FRAG);
        }
        Err(_) => {}
    }
    on_other(ctx, &header, uplink)
}

/// Whether the packet is for a service although the socket hooks did not redirect it.
#[inline(always)]
pub fn is_for_service(ip: &Ipv6, l4: &Transport, uplink: &Uplink) -> bool {
    external_addrs::ipv4_key(uplink, ip.dst)
        .is_some_and(|addr| lookup::frontend(&VipKey { addr, port: l4.dst_port, proto: l4.proto, pad: 0 }).is_some())
}

/// Handles packets that are neither replies nor for a service.
#[inline(always)]
pub fn on_other(ctx: &TcContext, ip: &Ipv6, uplink: &Uplink) -> Result<i32, Reason> {
    if ip.dst.has_same_prefix(uplink.ipv6_prefix) { on_overlay(ctx, ip, uplink) } else { Ok(TC_ACT_UNSPEC) }
}

/// Handles IPv6 packets that leave the node's own network namespace, through the uplink or into an
/// allocation.
///
/// Replies from the node's mapped address come here on their way to its own allocations, or by a
/// routing rule; [`tc_v6`] handles all others. A UDP socket that listens at all addresses replies to
/// external clients from one of the node's external addresses.
#[classifier]
pub fn tc_v6_uplink(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_v6_uplink(&ctx))
}

#[inline(always)]
fn try_tc_v6_uplink(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = uplink_v6() else { return Ok(TC_ACT_UNSPEC) };
    let skb = Skb { ctx };
    tc::pull(ctx, HEADERS);
    let Ok(header) = Ipv6::parse(&skb, L3) else { return Ok(TC_ACT_UNSPEC) };

    // Only the node's own packets can be replies of a backend in its network namespace.
    let from_mapped = header.src.has_same_prefix(uplink.ipv6_prefix);
    let is_from_host = if from_mapped {
        header.src.embedded_ipv4() == uplink.addr
    } else {
        // The maps lack the addresses of interfaces without kernel ports.
        tc::ingress_ifindex(ctx) == 0 || external_addrs::ipv4_key(uplink, header.src).is_some()
    };
    if !is_from_host {
        return Ok(TC_ACT_UNSPEC);
    }
    let (ip, l4) = match header.parse_transport(&skb, L3) {
        Ok(found) => found,
        Err(Skip::Fragment) => return Ok(tc::tail_call_or_pass(ctx, programs::TC_V6_ICMP_FRAG)),
        Err(Skip::Transport) if from_mapped && is_error(&skb, &header) => {
            return Ok(tc::tail_call_or_pass(ctx, programs::TC_V6_ICMP_FRAG));
        }
        Err(_) => return Ok(TC_ACT_UNSPEC),
    };
    // TCP answers from the address that it was reached at, and a backend is reached at its mapped
    // address.
    if l4.is_tcp() && !from_mapped {
        return Ok(TC_ACT_UNSPEC);
    }
    let Some(flow) = flow_table::lookup_host_reply(key_of_reply(&ip, &l4, uplink), &l4)? else {
        return Ok(TC_ACT_UNSPEC);
    };
    let flow = flow.without_lost_entry(l4.proto, uplink.addr);

    // Translate the reply. The stack has routed it to the client, so it needs a tunnel only if it
    // must return through another node.
    let (src, entry) = reply_route(&flow, uplink);
    if pmtu::is_exceeded_by_reply(ctx, ip.total_len, entry, uplink) {
        return pmtu::send_too_big(ctx, mtu::to_entry(entry, uplink));
    }
    reverse_nat(ctx, &ip, &l4, &flow, src, uplink).map_err(|_| Reason::AdjustRoomFailed)?;
    // A routing rule, such as a VPN's, has led the reply past the overlay's route and its MTU.
    if l4.flags & TCP_SYN != 0 && header.proto == PROTO_TCP {
        let max = mtu::mss(mtu::to_entry(flow.entry(), uplink), IPV6);
        tc::clamp_mss(ctx, L3 + IPV6, max).map_err(|_| Reason::AdjustRoomFailed)?;
    }
    let path = return_path(&ip, &l4, &flow, entry, uplink);
    if path.entry.is_zero() || path.entry == uplink.addr {
        return Ok(send_by_port_interface(ctx, uplink).unwrap_or(TC_ACT_UNSPEC));
    }
    tc::encapsulate_reply(ctx, payload_v6(&ip), &path, uplink).map(|()| tc::wireguard::encrypt_or_pass(ctx, uplink))
}

/// Whether this is an ICMPv6 error (RFC 4443, section 2.1). It may be about a packet for a backend.
#[inline(always)]
fn is_error(skb: &Skb<'_>, ip: &Ipv6) -> bool {
    ip.proto == Ipv6::PROTO_ICMP && skb.get::<1>(L3 + IPV6).is_some_and(|[kind]| kind < 128)
}

/// The way back for a reply that returns through the node `entry`.
#[inline(always)]
fn return_path(ip: &Ipv6, l4: &Transport, flow: &FlowEntry, entry: Be32, uplink: &Uplink) -> ReturnPath {
    let from = Target { addr: sender(ip, uplink), port: l4.src_port, proto: l4.proto };
    ReturnPath { entry, hash: hash_of(ip, flow), from }
}

/// The backend that sent this reply, in the form that `tc::sender` returns for IPv4. Only the
/// node's own datagrams come from an external address.
#[inline(always)]
pub fn sender(ip: &Ipv6, uplink: &Uplink) -> Be32 {
    let mapped = ip.src.embedded_ipv4();
    if ip.src.has_same_prefix(uplink.ipv6_prefix) && mapped != uplink.overlay_addr { mapped } else { uplink.addr }
}

/// The key of the flow that a backend's packet belongs to.
#[inline(always)]
pub fn key_of_reply(ip: &Ipv6, l4: &Transport, uplink: &Uplink) -> abi::FlowKey {
    Digest::of(ip.dst, uplink.seed).flow(l4.dst_port, sender(ip, uplink), l4.src_port, l4.proto)
}

/// Rewrites a reply to come from the original destination, and sends it back through its entry
/// node.
#[inline(always)]
pub fn on_reply(ctx: &TcContext, ip: &Ipv6, l4: &Transport, flow: &FlowEntry, uplink: &Uplink) -> Result<i32, Reason> {
    check_hop_limit(ip)?;
    let (src, entry) = reply_route(flow, uplink);
    if pmtu::is_exceeded_by_reply(ctx, ip.total_len, entry, uplink) {
        return pmtu::send_too_big(ctx, mtu::to_entry(entry, uplink));
    }
    reverse_nat(ctx, ip, l4, flow, src, uplink)?;
    dec_hop_limit(ctx, ip)?;
    send_reply(ctx, ip, &return_path(ip, l4, flow, entry, uplink), uplink)
}

/// Sends a reverse-translated reply to its client, along the path of its flow.
#[inline(always)]
pub fn send_reply(ctx: &TcContext, ip: &Ipv6, path: &ReturnPath, uplink: &Uplink) -> Result<i32, Reason> {
    if path.entry.is_zero()
        && let Some(action) = send_by_port_interface(ctx, uplink)
    {
        return Ok(action);
    }
    if path.entry.is_zero() && !ip.src.has_same_prefix(uplink.ipv6_prefix) {
        // The node's own stack is already sending it to the right place.
        return Ok(TC_ACT_UNSPEC);
    }
    // The client reached this node directly, or the flow uses DSR.
    if path.entry.is_zero() {
        return Ok(redirect_neigh(tc::egress_ifindex(ctx, AF_INET6, to_words(ip.dst), uplink)));
    }
    // The client is an allocation or a process of this node.
    if path.entry == uplink.addr {
        return to_local_client(ctx, ip.src.embedded_ipv4());
    }
    tc::encapsulate_reply(ctx, payload_v6(ip), path, uplink).map(|()| send_tunnelled(ctx, uplink))
}

/// The flow's hash, which selects the source port of the tunnel for its replies.
#[inline(always)]
fn hash_of(ip: &Ipv6, flow: &FlowEntry) -> FlowHash {
    ipv6::flow_hash(ip.dst, flow.original_src_port(), flow.original_dst(), flow.original_dst_port())
}

/// The source address of a flow's replies, and the node that they go through. That node is zero if
/// they go directly to the client.
#[inline(always)]
pub fn reply_route(flow: &FlowEntry, uplink: &Uplink) -> (Ip6, Be32) {
    let original_dst = flow.original_dst();
    let entry = flow.entry();
    if !is_entry_node_addr(original_dst, entry) {
        return (reply_source(original_dst, entry, uplink), flow.return_node());
    }
    // The client connected to an address of its entry node. DSR is possible only once that address
    // has been learned.
    let learned = if flow.is_dsr() { external_addrs::of_peer(original_dst) } else { None };
    learned.map_or((reply_source(original_dst, entry, uplink), entry), |address| (address, Be32::default()))
}

/// The source address to put into a reply. If this node is the entry, that may be one of its own
/// external addresses; another entry node restores that itself.
#[inline(always)]
pub fn reply_source(original_dst: Be32, entry: Be32, uplink: &Uplink) -> Ip6 {
    let mapped = uplink.ipv6_prefix.map_ipv4(original_dst);
    if entry.is_zero() || entry == uplink.addr { external_addrs::to_external(uplink, mapped) } else { mapped }
}

/// Rewrites a reply to come from `src` and the original destination port, and to go to the client's
/// own port.
#[inline(always)]
fn reverse_nat(
    ctx: &TcContext,
    ip: &Ipv6,
    l4: &Transport,
    flow: &FlowEntry,
    src: Ip6,
    uplink: &Uplink,
) -> Result<(), Reason> {
    let dst = hairpin::client_v6(ip.dst, src, flow.entry(), uplink);
    let change = Checksum::unchanged().replace_ip6(ip.src, src).replace_ip6(ip.dst, dst);
    tc::reverse_nat_ports(ctx, L3 + ip.transport_offset(), l4, flow, change)?;
    put_destination(&mut Skb { ctx }, L3, dst).ok_or(Reason::AdjustRoomFailed)?;
    put_source(&mut Skb { ctx }, L3, src).ok_or(Reason::AdjustRoomFailed)
}

/// Sends a packet to another allocation, or to another node's own processes. A packet to an unused
/// overlay address is dropped: the network stack would only send it back here.
#[inline(always)]
fn on_overlay(ctx: &TcContext, ip: &Ipv6, uplink: &Uplink) -> Result<i32, Reason> {
    let dst = ip.dst.embedded_ipv4();
    if dst == uplink.overlay_addr || dst == uplink.addr {
        return Ok(TC_ACT_UNSPEC);
    }
    // Intentions do not apply to external clients, so an allocation must not pose as one (see
    // `tc::check_source`). Even its link-local address would count as external.
    if uplink.flags & UPLINK_INTENTIONS != 0
        && uplink.host_veth_peer != 0
        && !ip.src.has_same_prefix(uplink.ipv6_prefix)
        && tc::ifindex(ctx) != uplink.host_veth_peer
    {
        return Err(Reason::SourceSpoofed);
    }
    check_hop_limit(ip)?;

    // The destination is an allocation on this node.
    if let Some(endpoint) = endpoint(dst) {
        if endpoint.ifindex == tc::ifindex(ctx) {
            // The packet comes from the node's own stack and is on its way in already.
            return Ok(TC_ACT_UNSPEC);
        }
        return dec_hop_limit(ctx, ip).and_then(|()| tc::to_endpoint(ctx, &endpoint));
    }

    // The destination is on another node.
    let node = node_of(dst).filter(|node| *node != NODE_SELF).ok_or(Reason::NoRoute)?;
    let len_max = mtu::to_node(node, uplink);
    if pmtu::is_exceeded(ctx, ip.total_len, len_max) {
        return pmtu::send_too_big(ctx, len_max);
    }
    let (src_port, dst_port) = ports_of(&Skb { ctx }, ip);
    let hash = ipv6::flow_hash(ip.src, src_port, dst, dst_port);
    dec_hop_limit(ctx, ip)?;
    tc::encapsulate(ctx, payload_v6(ip), uplink, node, hash.tunnel_port(), Kind::Plain, Target::default())?;
    Ok(send_tunnelled(ctx, uplink))
}

/// Ports or other numbers that distinguish this packet's flow from others between the same
/// addresses. Packets with extension headers use the type of the first one.
#[inline(always)]
fn ports_of(skb: &Skb<'_>, ip: &Ipv6) -> (Be16, Be16) {
    match skb.get::<4>(L3 + IPV6) {
        Some([a, b, c, d]) if ip.proto == PROTO_TCP || ip.proto == PROTO_UDP => {
            (Be16::from_bytes([a, b]), Be16::from_bytes([c, d]))
        }
        _ => (Be16::new(ip.proto as u16), Be16::default()),
    }
}

/// The node that has this address, or whose allocation has it.
#[inline(always)]
fn node_of(address: Be32) -> Option<u32> {
    // SAFETY: the value is copied at once.
    unsafe { BLOCKS.get(block_of(address)) }.copied().or_else(|| lookup::node(address))
}

/// An IPv6 packet as the payload of a tunnel.
#[inline(always)]
pub const fn payload_v6(ip: &Ipv6) -> Payload {
    Payload { total_len: ip.total_len, ether_type: 0x86dd }
}

/// Decrements the hop limit, which the caller has checked.
#[inline(always)]
pub fn dec_hop_limit(ctx: &TcContext, ip: &Ipv6) -> Result<(), Reason> {
    Skb { ctx }.put(HOP_LIMIT, [ip.hop_limit.wrapping_sub(1)]).ok_or(Reason::AdjustRoomFailed)
}

/// Fails if the packet may not be forwarded any further.
#[inline(always)]
pub fn check_hop_limit(ip: &Ipv6) -> Result<(), Reason> {
    if ip.hop_limit > 1 { Ok(()) } else { Err(Reason::TtlExpired) }
}
