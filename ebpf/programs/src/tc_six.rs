//! IPv6 packets from allocations, and from the node's own processes into the mesh. As `tc_veth`, with twins
//! as addresses.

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

use crate::{
    edges,
    flow::{self, Known},
    maps::BLOCKS,
    mtu, near, own,
    six::{AF_INET6, uplink, words},
    tc::{self, Back, Payload, Skb},
    tc_service,
    tc_veth::{by_routes, into_tunnel, to_inside},
    xdp_uplink::endpoint,
};

const HEADERS: usize = ETHERNET + IPV6 + TCP;
const HOP_LIMIT: usize = L3 + 7;

#[classifier]
pub fn tc_six(ctx: TcContext) -> i32 {
    tc::settle(try_tc_six(&ctx))
}

#[inline(always)]
fn try_tc_six(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = uplink() else { return Ok(TC_ACT_UNSPEC) };
    let skb = Skb { ctx };
    tc::pull(ctx, HEADERS);
    let Ok(header) = Ipv6::parse(&skb, L3) else { return Ok(TC_ACT_UNSPEC) };
    if !header.src.has_same_prefix(uplink.ipv6_prefix) {
        if edges::dialled(uplink, header.src).is_some() {
            tc::check_source(ctx, uplink.addr, uplink)?;
        }
        return on_other(ctx, &header, uplink);
    }
    tc::check_source(ctx, header.src.embedded_ipv4(), uplink)?;
    match header.parse_transport(&skb, L3) {
        Ok((ip, l4)) => {
            let of_node = sender(&ip, uplink) == uplink.addr;
            if let Some(flow) = flow::of_reply(of_node, key_of_reply(&ip, &l4, uplink), &l4)? {
                // A SYN with extension headers keeps its MSS.
                if l4.flags & TCP_SYN != 0
                    && header.proto == PROTO_TCP
                    && let Some(max) = mtu::lower_mss(flow.entry(), IPV6, uplink)
                {
                    tc::clamp_mss(ctx, L3 + IPV6, max).map_err(|_| Reason::AdjustRoomFailed)?;
                }
                return on_reply(ctx, &ip, &l4, &flow, uplink);
            }
            if is_for_service(&ip, &l4, uplink) {
                return tc::call(ctx, programs::TC_V6_SERVICE);
            }
            // The receiver would answer from the node's other address.
            if ip.dst == uplink.ipv6_prefix.map_ipv4(uplink.overlay_addr)
                && !l4.is_tcp()
                && own::is_for_any_address_six(ctx, &ip, &l4)
            {
                let digest = Digest::of(ip.src, uplink.seed).word();
                let known = TailCallState { digest, dialled: uplink.overlay_addr, ..TailCallState::default() };
                return tc_service::to_any_address(ctx, known, &l4, uplink);
            }
        }
        Err(Skip::Transport | Skip::Fragment) => {
            tc::hand_on(ctx, programs::TC_V6_ICMP_FRAG);
        }
        Err(_) => {}
    }
    on_other(ctx, &header, uplink)
}

/// Whether the packet is for a service although the socket hooks did not redirect it.
#[inline(always)]
pub fn is_for_service(ip: &Ipv6, l4: &Transport, uplink: &Uplink) -> bool {
    edges::dialled(uplink, ip.dst)
        .is_some_and(|addr| near::frontend(&VipKey { addr, port: l4.dst_port, proto: l4.proto, pad: 0 }).is_some())
}

/// Handles packets that are neither replies nor for a service.
#[inline(always)]
pub fn on_other(ctx: &TcContext, ip: &Ipv6, uplink: &Uplink) -> Result<i32, Reason> {
    if ip.dst.has_same_prefix(uplink.ipv6_prefix) { on_mesh(ctx, ip, uplink) } else { Ok(TC_ACT_UNSPEC) }
}

/// Handles IPv6 packets that leave the node's own network namespace through the uplink or into an allocation.
/// Replies from the node's twin only come here on their way to its own allocations, all others are handled in
/// [`tc_six`]. A UDP socket that listens at all addresses replies to clients outside from one of the node's own
/// outside addresses.
#[classifier]
pub fn tc_six_uplink(ctx: TcContext) -> i32 {
    tc::settle(try_tc_six_uplink(&ctx))
}

#[inline(always)]
fn try_tc_six_uplink(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = uplink() else { return Ok(TC_ACT_UNSPEC) };
    let skb = Skb { ctx };
    tc::pull(ctx, HEADERS);
    let Ok(header) = Ipv6::parse(&skb, L3) else { return Ok(TC_ACT_UNSPEC) };
    let by_twin = header.src.has_same_prefix(uplink.ipv6_prefix);
    let of_node =
        if by_twin { header.src.embedded_ipv4() == uplink.addr } else { edges::dialled(uplink, header.src).is_some() };
    if !of_node {
        return Ok(TC_ACT_UNSPEC);
    }
    let (ip, l4) = match header.parse_transport(&skb, L3) {
        Ok(found) => found,
        Err(Skip::Fragment) => return Ok(tc::hand_on(ctx, programs::TC_V6_ICMP_FRAG)),
        Err(Skip::Transport) if by_twin && is_error(&skb, &header) => {
            return Ok(tc::hand_on(ctx, programs::TC_V6_ICMP_FRAG));
        }
        Err(_) => return Ok(TC_ACT_UNSPEC),
    };
    if l4.is_tcp() && !by_twin {
        return Ok(TC_ACT_UNSPEC);
    }
    let Some(flow) = flow::of_live_reply(key_of_reply(&ip, &l4, uplink), &l4)? else { return Ok(TC_ACT_UNSPEC) };
    let (src, entry) = way_back(&flow, uplink);
    if mtu::is_exceeded_by_reply(ctx, ip.total_len, entry, uplink) {
        return mtu::answer_too_big(ctx, mtu::to_entry(entry, uplink));
    }
    restore(ctx, &ip, &l4, &flow, src, uplink).map_err(|_| Reason::AdjustRoomFailed)?;
    let back = back(&ip, &l4, &flow, entry, uplink);
    if back.entry.is_zero() || back.entry == uplink.addr {
        return Ok(TC_ACT_UNSPEC);
    }
    tc::wrap_reply(ctx, payload(&ip), &back, uplink).map(|()| TC_ACT_UNSPEC)
}

/// Whether this is an ICMPv6 error (RFC 4443, section 2.1). It may be about a packet for a backend.
#[inline(always)]
fn is_error(skb: &Skb<'_>, ip: &Ipv6) -> bool {
    ip.proto == Ipv6::PROTO_ICMP && skb.get::<1>(L3 + IPV6).is_some_and(|[kind]| kind < 128)
}

#[inline(always)]
fn back(ip: &Ipv6, l4: &Transport, flow: &Known, entry: Be32, uplink: &Uplink) -> Back {
    let from = Target { addr: sender(ip, uplink), port: l4.src_port, proto: l4.proto };
    Back { entry, hash: hash_of(ip, flow), from }
}

/// The backend that sent this reply, as `tc::sender` has it. Only the node's own datagrams come from an address outside
/// the mesh.
#[inline(always)]
pub fn sender(ip: &Ipv6, uplink: &Uplink) -> Be32 {
    let twin = ip.src.embedded_ipv4();
    if ip.src.has_same_prefix(uplink.ipv6_prefix) && twin != uplink.overlay_addr { twin } else { uplink.addr }
}

#[inline(always)]
pub fn key_of_reply(ip: &Ipv6, l4: &Transport, uplink: &Uplink) -> abi::FlowKey {
    Digest::of(ip.dst, uplink.seed).flow(l4.dst_port, sender(ip, uplink), l4.src_port, l4.proto)
}

/// Rewrites a reply to come from the dialled address, and sends it back through its entry node.
#[inline(always)]
pub fn on_reply(ctx: &TcContext, ip: &Ipv6, l4: &Transport, flow: &Known, uplink: &Uplink) -> Result<i32, Reason> {
    check_hop_limit(ip)?;
    let (src, entry) = way_back(flow, uplink);
    if mtu::is_exceeded_by_reply(ctx, ip.total_len, entry, uplink) {
        return mtu::answer_too_big(ctx, mtu::to_entry(entry, uplink));
    }
    restore(ctx, ip, l4, flow, src, uplink)?;
    age(ctx, ip)?;
    send_back(ctx, ip, &back(ip, l4, flow, entry, uplink), uplink)
}

/// Sends a restored reply to its client, the way that its flow came.
#[inline(always)]
pub fn send_back(ctx: &TcContext, ip: &Ipv6, back: &Back, uplink: &Uplink) -> Result<i32, Reason> {
    if back.entry.is_zero() && !ip.src.has_same_prefix(uplink.ipv6_prefix) {
        // The node's own stack is already sending it to the right place.
        return Ok(TC_ACT_UNSPEC);
    }
    if back.entry.is_zero() {
        return Ok(by_routes(tc::way_out(ctx, AF_INET6, words(ip.dst), uplink)));
    }
    if back.entry == uplink.addr {
        return to_inside(ctx, ip.src.embedded_ipv4());
    }
    tc::wrap_reply(ctx, payload(ip), back, uplink).map(|()| into_tunnel(ctx, uplink))
}

#[inline(always)]
fn hash_of(ip: &Ipv6, flow: &Known) -> FlowHash {
    ipv6::flow_hash(ip.dst, flow.original_port(), flow.dialled(), flow.dialled_port())
}

/// The source address of a flow's replies, and the node that they go by; zero: straight to the client. If the client
/// dialled an address of its entry node, that node must have told it before replies can go without it.
#[inline(always)]
pub fn way_back(flow: &Known, uplink: &Uplink) -> (Ip6, Be32) {
    let (dialled, entry) = (flow.dialled(), flow.entry());
    if !is_entry_node_addr(dialled, entry) {
        return (shown(dialled, entry, uplink), flow.way_back());
    }
    let told = if flow.is_direct() { edges::of_peer(dialled) } else { None };
    told.map_or((shown(dialled, entry, uplink), entry), |address| (address, Be32::default()))
}

/// The source address to put into a reply. If this node is the entry, that may be one of its own outside
/// addresses; another entry node restores that itself.
#[inline(always)]
pub fn shown(dialled: Be32, entry: Be32, uplink: &Uplink) -> Ip6 {
    let inside = uplink.ipv6_prefix.map_ipv4(dialled);
    if entry.is_zero() || entry == uplink.addr { edges::shown(uplink, inside) } else { inside }
}

#[inline(always)]
fn restore(ctx: &TcContext, ip: &Ipv6, l4: &Transport, flow: &Known, src: Ip6, uplink: &Uplink) -> Result<(), Reason> {
    // The node dialled another node and was given an instance of its own, which saw the dialled address as its
    // client.
    let is_own = src == ip.dst && flow.entry() != uplink.addr;
    let dst = if is_own { uplink.external_ipv6 } else { ip.dst };
    let change = Checksum::unchanged().replace_ip6(ip.src, src).replace_ip6(ip.dst, dst);
    tc::restore_ports(ctx, L3 + ip.transport_offset(), l4, flow, change)?;
    if is_own {
        put_destination(&mut Skb { ctx }, L3, dst).ok_or(Reason::AdjustRoomFailed)?;
    }
    put_source(&mut Skb { ctx }, L3, src).ok_or(Reason::AdjustRoomFailed)
}

/// Sends a packet to another allocation, or to another node's own processes. A packet to an unused mesh
/// address is dropped: the network stack would only send it back here.
#[inline(always)]
fn on_mesh(ctx: &TcContext, ip: &Ipv6, uplink: &Uplink) -> Result<i32, Reason> {
    let to = ip.dst.embedded_ipv4();
    if to == uplink.overlay_addr || to == uplink.addr {
        return Ok(TC_ACT_UNSPEC);
    }
    // As in `tc::check_source`. Even an interface's link-local address counts as a client outside the mesh.
    if uplink.flags & UPLINK_INTENTIONS != 0
        && uplink.host_veth_peer != 0
        && !ip.src.has_same_prefix(uplink.ipv6_prefix)
        && tc::ifindex(ctx) != uplink.host_veth_peer
    {
        return Err(Reason::SourceSpoofed);
    }
    check_hop_limit(ip)?;
    if let Some(endpoint) = endpoint(to) {
        if endpoint.ifindex == tc::ifindex(ctx) {
            return Ok(TC_ACT_UNSPEC); // on its way in already, from the node's own stack
        }
        return age(ctx, ip).and_then(|()| tc::enter(ctx, &endpoint));
    }
    let node = node_of(to).filter(|node| *node != NODE_SELF).ok_or(Reason::NoRoute)?;
    let len_max = mtu::to_node(node, uplink);
    if mtu::is_exceeded(ctx, ip.total_len, len_max) {
        return mtu::answer_too_big(ctx, len_max);
    }
    let (src_port, dst_port) = ports_of(&Skb { ctx }, ip);
    let hash = ipv6::flow_hash(ip.src, src_port, to, dst_port);
    age(ctx, ip)?;
    tc::encapsulate(ctx, payload(ip), uplink, node, hash.tunnel_port(), Kind::Plain, Target::default())?;
    Ok(into_tunnel(ctx, uplink))
}

/// Ports or other numbers that tell this packet's flow from others between the same addresses. Packets with
/// extension headers use the kind of the first one.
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
    // SAFETY: copied at once.
    unsafe { BLOCKS.get(block_of(address)) }.copied().or_else(|| near::node(address))
}

#[inline(always)]
pub const fn payload(ip: &Ipv6) -> Payload {
    Payload { total_len: ip.total_len, ether_type: 0x86dd }
}

#[inline(always)]
pub fn age(ctx: &TcContext, ip: &Ipv6) -> Result<(), Reason> {
    Skb { ctx }.put(HOP_LIMIT, [ip.hop_limit.wrapping_sub(1)]).ok_or(Reason::AdjustRoomFailed)
}

#[inline(always)]
pub fn check_hop_limit(ip: &Ipv6) -> Result<(), Reason> {
    if ip.hop_limit > 1 { Ok(()) } else { Err(Reason::TtlExpired) }
}
