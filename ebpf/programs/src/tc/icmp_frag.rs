//! ICMP and IPv4 fragments from an allocation or the node's own stack. Those that belong to a
//! balanced flow are translated like its other packets.

use crate::{
    shared::{
        backend_cache::on_port_unreachable,
        flow_table, hairpin,
        lookup::{self, fragment_key},
        maps::FRAGMENTS,
        mtu,
    },
    tc::{
        self, ReturnPath, Skb, fragment, pmtu, service,
        veth::{self, check_ttl, is_for_service, on_other, send_reply},
    },
};
use abi::{Be16, FlowKey, Fragment, PROTO_ICMP, Reason, Uplink, VIP_ONLY_IPV6, programs};
use aya_ebpf::{
    bindings::{BPF_ANY, TC_ACT_UNSPEC},
    macros::classifier,
    programs::TcContext,
};
use core::hint::black_box;
use packet::{
    ETHERNET, FlowHash, IPV4, Ipv4, L3, Rewrite, Skip, Target, Transport,
    icmp::{ERROR_LEN, ErrorRewrite, Icmp, Quoted, is_port_unreachable, make_echo_reply, rewrite_error},
    rewrite_addrs, swap_macs,
};

/// Handles packets without ports, first fragments, and replies that are too long for their tunnel.
#[classifier]
pub fn tc_icmp_frag(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_icmp_frag(&ctx))
}

#[inline(always)]
fn try_tc_icmp_frag(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = lookup::uplink() else { return Ok(TC_ACT_UNSPEC) };
    fragment::trim(ctx)?;
    tc::pull(ctx, ERROR_LEN);
    let skb = Skb { ctx };
    let action = match Ipv4::parse_first(&skb, L3) {
        Ok(ip) if ip.proto == PROTO_ICMP => on_icmp(ctx, &ip, uplink)?,
        Ok(ip) => on_first(ctx, &ip, uplink)?,
        Err(Skip::Fragment) => on_later(ctx, uplink)?,
        Err(_) => UNHANDLED,
    };
    if action != UNHANDLED {
        return Ok(action);
    }

    // The packet belongs to no service, so it is ordinary traffic of the overlay.
    match Ipv4::parse_any(&skb, L3) {
        Ok(ip) => on_other(ctx, &ip, uplink),
        Err(_) => Ok(TC_ACT_UNSPEC),
    }
}

/// The action of a packet that belongs to no service. It is a plain number instead of an `Option`,
/// of which the compiler would make copies that the verifier rejects.
const UNHANDLED: i32 = i32::MIN;

#[inline(always)]
fn on_icmp(ctx: &TcContext, ip: &Ipv4, uplink: &Uplink) -> Result<i32, Reason> {
    match Icmp::parse(&Skb { ctx }, L3, ip) {
        Ok(Icmp::Echo) => on_echo(ctx, ip, uplink),
        Ok(Icmp::Error(quoted)) => on_error(ctx, ip, &quoted, uplink),
        _ => Ok(UNHANDLED),
    }
}

/// Answers an echo request from an allocation or the node to a VIP. The node's own requests are
/// about to leave by the uplink, so their answer comes in there.
#[inline(always)]
fn on_echo(ctx: &TcContext, ip: &Ipv4, uplink: &Uplink) -> Result<i32, Reason> {
    if !lookup::answers_echoes(ip.dst, VIP_ONLY_IPV6) {
        return Ok(UNHANDLED);
    }
    let mut skb = Skb { ctx };
    make_echo_reply(&mut skb, L3, ip).and_then(|()| swap_macs(&mut skb)).ok_or(Reason::Truncated)?;
    Ok(if tc::ifindex(ctx) == uplink.ifindex { tc::to_ingress(ctx, uplink.ifindex) } else { tc::reflect(ctx) })
}

/// Forwards a backend's ICMP error about a client's packet, rewritten to quote that packet as the
/// client sent it.
#[inline(always)]
fn on_error(ctx: &TcContext, ip: &Ipv4, quoted: &Quoted, uplink: &Uplink) -> Result<i32, Reason> {
    let key = FlowKey {
        client: quoted.src,
        backend: quoted.dst,
        client_port: quoted.src_port,
        backend_port: quoted.dst_port,
        proto: quoted.proto,
        pad: [0; 3],
    };
    let Some(flow) = flow_table::lookup(&key)? else { return Ok(UNHANDLED) };
    // An allocation may only send errors about packets that were addressed to it.
    if ip.src != uplink.addr {
        tc::check_source(ctx, quoted.dst, uplink)?;
    }
    check_ttl(ip)?;

    // Translate the error and its quote. An allocation that is its own backend sees the service's
    // address as its client.
    let client = hairpin::client(quoted.src, flow.original_dst(), flow.entry(), uplink);
    let client = if client == flow.original_dst() { quoted.dst } else { client };
    let new_quote = Rewrite {
        src: client,
        dst: flow.original_dst(),
        src_port: flow.original_src_port(),
        dst_port: flow.original_dst_port(),
    };
    let translated = ErrorRewrite { src: flow.original_dst(), dst: client, quoted: new_quote };
    let is_unreachable = is_port_unreachable(&Skb { ctx }, L3);
    rewrite_error(&mut Skb { ctx }, L3, ip, quoted, &translated).ok_or(Reason::Truncated)?;
    // "Port unreachable" means that the backend has stopped. If this node selected it, the UDP flow
    // must select another.
    if is_unreachable && (flow.entry().is_zero() || flow.entry() == uplink.addr) {
        let Rewrite { src, dst, src_port, dst_port } = new_quote;
        on_port_unreachable(&Quoted { src, dst, src_port, dst_port, proto: quoted.proto });
    }
    let path = ReturnPath { entry: flow.return_node(), hash: tc::hash_of(ip, &flow), from: Target::default() };
    send_reply(ctx, ip, &path, uplink)
}

/// Forwards the first fragment of a backend's reply, and remembers where it went for the fragments
/// without ports.
#[inline(always)]
fn on_first(ctx: &TcContext, ip: &Ipv4, uplink: &Uplink) -> Result<i32, Reason> {
    let skb = Skb { ctx };
    let Ok(l4) = Transport::parse(&skb, L3, ip) else { return Ok(UNHANDLED) };
    let is_from_host = tc::sender(ip, uplink) == uplink.addr;
    let Some(flow) = flow_table::lookup_reply(is_from_host, tc::key_of_reply(ip, &l4, uplink), &l4)? else {
        // This is no reply, but it may be for a service. The node's own sockets were connected to a
        // backend already.
        let needs_backend = !is_from_host && is_for_service(ip, &l4);
        return if needs_backend { tc::tail_call(ctx, programs::TC_SERVICE) } else { Ok(UNHANDLED) };
    };
    let key = fragment_key(&skb, ip).ok_or(Reason::Truncated)?;
    // Hide the value from the compiler: if it knew that this is zero, it would join the check with
    // later ones.
    let entry = black_box(flow.return_node());
    let destination = Fragment { original_dst: flow.original_dst(), entry, ..Fragment::default() };
    let _ = FRAGMENTS.insert(key, destination, BPF_ANY as u64);
    if pmtu::is_exceeded_by_reply(ctx, ip.total_len as u32, entry, uplink) {
        return pmtu::fragment(ctx, mtu::to_entry(entry, uplink));
    }
    veth::on_reply(ctx, ip, &l4, &flow, uplink)
}

/// Sends a later fragment to where the first fragment of its datagram went.
#[inline(always)]
fn on_later(ctx: &TcContext, uplink: &Uplink) -> Result<i32, Reason> {
    let mut skb = Skb { ctx };
    let ip = Ipv4::parse_any(&skb, L3).map_err(|_| Reason::Truncated)?;
    let key = fragment_key(&skb, &ip).ok_or(Reason::Truncated)?;
    // SAFETY: the value is copied at once; if the IP id was reused, the receiver's reassembly
    // rejects the fragment.
    let Some(first) = unsafe { FRAGMENTS.get(key) }.copied() else { return Ok(UNHANDLED) };
    // An entry with a backend is for a client's datagram, and one without for a backend's reply.
    if first.backend != abi::BACKEND_NONE {
        return service::on_later_fragment(ctx, &ip, first.backend, uplink);
    }
    check_ttl(&ip)?;
    if pmtu::is_exceeded_by_reply(ctx, ip.total_len as u32, first.entry, uplink) {
        return pmtu::fragment(ctx, mtu::to_entry(first.entry, uplink));
    }
    let client = hairpin::client(ip.dst, first.original_dst, first.entry, uplink);
    rewrite_addrs(&mut skb, L3, &ip, first.original_dst, client).ok_or(Reason::Truncated)?;
    // The datagram's id replaces the ports that the fragment lacks.
    let hash = FlowHash::of(ip.dst, Be16::new(key.id as u16), first.original_dst, Be16::default());
    send_reply(ctx, &ip, &ReturnPath { entry: first.entry, hash, from: Target::default() }, uplink)
}

// The bytes that `try_tc_icmp_frag` pulls must also cover the headers of a first fragment.
const _: () = assert!(ERROR_LEN >= ETHERNET + IPV4 + packet::TCP);
