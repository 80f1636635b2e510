//! ICMPv6 and IPv6 fragments from allocations, and fragments of the node's own datagrams. They take
//! the same ways as their IPv4 counterparts in `tc::icmp_frag`.

use crate::{
    shared::{
        backend_cache::{self, on_port_unreachable_v6},
        external_addrs, flow_table, hairpin,
        lookup::{self, uplink_v6},
        maps::{BACKENDS, FRAGMENTS},
        snat,
        telemetry::metrics,
    },
    tc::{
        self, ReturnPath, Skb,
        ipv6::{
            check_hop_limit, dec_hop_limit, is_for_service, key_of_reply, on_other, on_reply, payload_v6, reply_route,
            reply_source, send_reply, sender,
        },
        service, veth,
    },
};
use abi::{
    BACKEND_EXTERNAL, BACKEND_NONE, Be16, Fragment, FragmentKey, Ip6, NODE_SELF, Reason, Uplink, VIP_ONLY_IPV4,
    programs,
};
use aya_ebpf::{
    bindings::{BPF_ANY, TC_ACT_UNSPEC},
    macros::classifier,
    programs::TcContext,
};
use packet::{
    ETHERNET, Kind, L3, Target,
    ipv6::{
        self, Digest, IPV6, Ipv6,
        icmp::{
            FragmentHeader, Icmp, Quoted, is_port_unreachable, make_echo_reply, put_destination, put_source,
            rewrite_error,
        },
    },
    swap_macs,
};

/// Length of an ICMPv6 error with the headers that it quotes.
const HEADERS: usize = ETHERNET + IPV6 + 8 + IPV6 + 8;

/// Handles IPv6 packets without ports, and first fragments.
#[classifier]
pub fn tc_v6_icmp_frag(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_v6_icmp_frag(&ctx))
}

#[inline(always)]
fn try_tc_v6_icmp_frag(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = uplink_v6() else { return Ok(TC_ACT_UNSPEC) };
    tc::pull(ctx, HEADERS);
    let skb = Skb { ctx };
    let ip = Ipv6::parse(&skb, L3).map_err(|_| Reason::Truncated)?;
    let handled = match FragmentHeader::parse(&skb, L3, &ip) {
        Some(fragment) => on_fragment(ctx, &ip, fragment, uplink)?,
        None => on_icmp(ctx, &ip, uplink)?,
    };
    // Without an action, the packet belongs to no service.
    match handled {
        Some(action) => Ok(action),
        None if is_of_node(&ip, uplink) => Ok(TC_ACT_UNSPEC),
        None => on_other(ctx, &ip, uplink),
    }
}

/// Answers an echo request to a service, or forwards a backend's error. Returns `None` for all
/// other packets.
#[inline(always)]
fn on_icmp(ctx: &TcContext, ip: &Ipv6, uplink: &Uplink) -> Result<Option<i32>, Reason> {
    let mut skb = Skb { ctx };
    match Icmp::parse(&skb, L3, ip) {
        Icmp::Echo if is_served(ip.dst, uplink) => {
            make_echo_reply(&mut skb, L3, ip).and_then(|()| swap_macs(&mut skb)).ok_or(Reason::Truncated)?;
            Ok(Some(tc::reflect(ctx)))
        }
        Icmp::Error(quoted) => on_error(ctx, ip, &quoted, uplink),
        _ => Ok(None),
    }
}

/// Whether echo requests to this address are answered on behalf of a service.
#[inline(always)]
fn is_served(address: Ip6, uplink: &Uplink) -> bool {
    external_addrs::ipv4_key(uplink, address)
        .is_some_and(|original_dst| lookup::answers_echoes(original_dst, VIP_ONLY_IPV4))
}

/// Forwards a backend's ICMPv6 error about a client's packet, rewritten to quote that packet as the
/// client sent it.
#[inline(always)]
fn on_error(ctx: &TcContext, ip: &Ipv6, quoted: &Quoted, uplink: &Uplink) -> Result<Option<i32>, Reason> {
    let client = Digest::of(quoted.src, uplink.seed);
    let key = client.flow(quoted.src_port, quoted.dst.embedded_ipv4(), quoted.dst_port, quoted.proto);
    let Some(flow) = flow_table::lookup(&key)? else { return Ok(None) };
    // An allocation may only send errors about packets that were addressed to it.
    if ip.src.embedded_ipv4() != uplink.addr {
        tc::check_source(ctx, quoted.dst.embedded_ipv4(), uplink)?;
    }
    check_hop_limit(ip)?;

    // Translate the error and its quote.
    let (original_dst, entry) = reply_route(&flow, uplink);
    // An allocation that is its own backend sees the service's address as its client.
    let client = hairpin::client_v6(quoted.src, original_dst, flow.entry(), uplink);
    let client = if client == original_dst { quoted.dst } else { client };
    let src_port = flow.original_src_port();
    let dst_port = flow.original_dst_port();
    let new_quote = Quoted { src: client, dst: original_dst, src_port, dst_port, proto: quoted.proto };
    // "Port unreachable" means that the backend has stopped. If this node selected it, the UDP flow
    // must select another.
    if is_port_unreachable(&Skb { ctx }, L3) && (flow.entry().is_zero() || flow.entry() == uplink.addr) {
        on_port_unreachable_v6(&Quoted { dst: uplink.ipv6_prefix.map_ipv4(flow.original_dst()), ..new_quote }, uplink);
    }
    rewrite_error(&mut Skb { ctx }, L3, ip, quoted, [original_dst, client], &new_quote).ok_or(Reason::Truncated)?;
    dec_hop_limit(ctx, ip)?;
    let hash = ipv6::flow_hash(client, src_port, flow.original_dst(), dst_port);
    send_reply(ctx, ip, &ReturnPath { entry, hash, from: Target::default() }, uplink).map(Some)
}

/// Whether the packet is on its way out of the uplink, from one of the node's own addresses.
#[inline(always)]
fn is_of_node(ip: &Ipv6, uplink: &Uplink) -> bool {
    !ip.src.has_same_prefix(uplink.ipv6_prefix)
}

/// Forwards a fragment. The first one is handled like any packet, and its way is remembered for the
/// later ones. Returns `None` if the datagram belongs to no service.
#[inline(always)]
fn on_fragment(ctx: &TcContext, ip: &Ipv6, fragment: FragmentHeader, uplink: &Uplink) -> Result<Option<i32>, Reason> {
    let key = fragment.key(ip, uplink.seed);
    let is_from_host = sender(ip, uplink) == uplink.addr;
    if !fragment.first {
        return on_later(ctx, ip, key, uplink);
    }
    let Ok((with_offset, l4)) = ip.parse_first_transport(&Skb { ctx }, L3) else { return Ok(None) };
    let Some(flow) = flow_table::lookup_reply(is_from_host, key_of_reply(&with_offset, &l4, uplink), &l4)? else {
        // This is no reply, but it may be for a service. The node's own sockets were connected to a
        // backend already.
        let needs_backend = !is_from_host && is_for_service(&with_offset, &l4, uplink);
        return if needs_backend { tc::tail_call(ctx, programs::TC_V6_SERVICE).map(Some) } else { Ok(None) };
    };
    let (_, entry) = reply_route(&flow, uplink);
    let destination = Fragment { original_dst: flow.original_dst(), entry, ..Fragment::default() };
    let _ = FRAGMENTS.insert(key, destination, BPF_ANY as u64);
    on_reply(ctx, &with_offset, &l4, &flow, uplink).map(Some)
}

/// Sends a later fragment to where the first fragment of its datagram went.
#[inline(always)]
fn on_later(ctx: &TcContext, ip: &Ipv6, key: FragmentKey, uplink: &Uplink) -> Result<Option<i32>, Reason> {
    // SAFETY: the value is copied at once; if the fragment id was reused, the receiver's reassembly
    // rejects the fragment.
    let Some(Fragment { original_dst, entry, backend, .. }) = unsafe { FRAGMENTS.get(key) }.copied() else {
        return Ok(None);
    };
    check_hop_limit(ip)?;
    // An entry with a backend is for a client's datagram, and one without for a backend's reply.
    if backend != BACKEND_NONE {
        return forward_later_fragment(ctx, ip, backend, uplink).map(Some);
    }
    // A DSR reply comes from the entry node's external address, if that was learned.
    let learned = if entry.is_zero() { external_addrs::of_peer(original_dst) } else { None };
    let src = learned.unwrap_or_else(|| reply_source(original_dst, entry, uplink));
    let client = hairpin::client_v6(ip.dst, src, entry, uplink);
    put_destination(&mut Skb { ctx }, L3, client).ok_or(Reason::Truncated)?;
    put_source(&mut Skb { ctx }, L3, src).ok_or(Reason::Truncated)?;
    dec_hop_limit(ctx, ip)?;
    // The datagram's id replaces the ports that the fragment lacks.
    let hash = ipv6::flow_hash(ip.dst, Be16::new(key.id as u16), original_dst, Be16::default());
    send_reply(ctx, ip, &ReturnPath { entry, hash, from: Target::default() }, uplink).map(Some)
}

/// Forwards a later fragment of an allocation's datagram to the backend that its first fragment
/// went to.
#[inline(always)]
fn forward_later_fragment(ctx: &TcContext, ip: &Ipv6, id: u32, uplink: &Uplink) -> Result<i32, Reason> {
    let backend = BACKENDS.get(id).filter(|backend| !backend_cache::is_gone(backend)).ok_or(Reason::BackendDown)?;
    let original_dst = external_addrs::ipv4_key(uplink, ip.dst).ok_or(Reason::Fragment)?;
    let is_local = backend.node == NODE_SELF;
    let mut skb = Skb { ctx };
    let dst = uplink.ipv6_prefix.map_ipv4(if is_local { backend.addr } else { original_dst });
    metrics::later_fragment(id, ip.total_len as u16);
    if backend.flags & BACKEND_EXTERNAL != 0 {
        snat::translate_fragment_v6(&mut skb, ip, backend.addr, uplink)?;
        return Ok(veth::redirect_neigh(uplink.ifindex));
    }
    // An allocation that is its own backend sees the service's address as its client.
    if ip.src == dst {
        put_source(&mut skb, L3, ip.dst).ok_or(Reason::Truncated)?;
    }
    put_destination(&mut skb, L3, dst).ok_or(Reason::Truncated)?;
    dec_hop_limit(ctx, ip)?;
    if is_local {
        return service::deliver_to(ctx, backend.addr);
    }
    let target = Target { addr: backend.addr, port: backend.port, proto: ip.proto };
    let port = ipv6::flow_hash(ip.src, backend.port, original_dst, backend.port).tunnel_port();
    tc::encapsulate(ctx, payload_v6(ip), uplink, backend.node, port, Kind::Forward, target)?;
    Ok(veth::send_tunnelled(ctx, uplink))
}
