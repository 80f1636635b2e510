//! ICMP at the uplink: answers echo requests to virtual addresses, and forwards errors about replies to the
//! backends that sent them.

use crate::{
    shared::{
        backend_cache::{self, on_port_unreachable},
        flow_table::{Client, ClientFlow},
        lookup::{self, endpoint, uplink},
        maps::{NODES, TAIL_CALL_STATE},
        snat,
    },
    xdp::{
        forward::{check_ttl, deliver_to, next_hop, send_out, send_to_node},
        frame::{Frame, tail_call_with, verdict},
        snat::{on_client_error, on_router_error},
        vlan,
    },
};
use abi::{
    Be16, Be32, CacheEntry, NODE_SELF, PROTO_ICMP, PROTO_UDP, Reason, TailCallState, Uplink, VIP_ONLY_IPV6, VipKey,
    programs,
};
use aya_ebpf::{bindings::xdp_action::XDP_PASS, macros::xdp, programs::XdpContext};
use packet::{
    Bytes, ENCAP, FlowHash, GENEVE_PORT, IPV4, Inner, Ipv4, Kind, L3, OUTER, Rewrite, Skip, Target, decrement_ttl,
    ether_type,
    icmp::{
        ERROR_HEADROOM, ErrorRewrite, Icmp, Quoted, is_port_unreachable, make_echo_reply, mtu_of, rewrite_error,
        rewrite_quoted,
    },
    ipv6::{Digest, IPV6, Ipv6, icmp::put_source},
    parse_tunnel, rewrite_addrs,
};

#[xdp(frags)]
pub fn xdp_icmp(ctx: XdpContext) -> u32 {
    verdict(try_xdp_icmp(&ctx))
}

#[inline(always)]
fn try_xdp_icmp(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let Some(uplink) = uplink() else { return Ok(XDP_PASS) };
    let Ok(ip) = Ipv4::parse(&frame, L3) else { return Ok(XDP_PASS) };
    match Icmp::parse(&frame, L3, &ip) {
        Ok(Icmp::Echo) => on_echo(&mut frame, &ip),
        Ok(Icmp::Error(quoted)) if quoted.src == ip.dst => on_error(&mut frame, &ip, &quoted, uplink),
        _ => Ok(XDP_PASS),
    }
}

#[inline(always)]
fn on_echo(frame: &mut Frame<'_>, ip: &Ipv4) -> Result<u32, Reason> {
    if !lookup::answers_echoes(ip.dst, VIP_ONLY_IPV6) {
        return Ok(XDP_PASS);
    }
    make_echo_reply(frame, L3, ip).ok_or(Reason::Truncated)?;
    vlan::reflect(frame)
}

/// Handles "packet too big" errors about tunnelled frames: a network between the nodes has a smaller MTU. The
/// quoted inner packet is taken out of the error and answered as if it had just arrived, so that its sender
/// learns the right size.
#[inline(always)]
fn on_tunnel_error(frame: &mut Frame<'_>, peer: Be32) -> Result<u32, Reason> {
    lookup::node(peer).ok_or(Reason::StrayIcmpError)?;
    let Some(mtu) = mtu_of(frame, L3) else { return Ok(XDP_PASS) };
    frame.adjust_head(ERROR_HEADROOM as i32).ok_or(Reason::AdjustRoomFailed)?;
    let Ok(Inner { kind, target }) = parse_tunnel(frame) else { return Err(Reason::StrayIcmpError) };
    frame.adjust_head(OUTER as i32).ok_or(Reason::AdjustRoomFailed)?;
    match kind {
        Kind::Forward | Kind::ForwardDsr if sent_to(frame, peer) => {}
        Kind::Plain if is_of_this_node(frame) => {}
        Kind::Reply => undo_reverse_nat(frame, &target, peer)?,
        _ => return Err(Reason::StrayIcmpError),
    }
    let mtu = (mtu as u32).saturating_sub(ENCAP as u32).max(MTU_MIN);
    let state =
        TailCallState { reject_reason: Reason::TooBig as u32 + 1, mtu, kind: kind as u32, ..TailCallState::default() };
    tail_call_with(frame, programs::ICMP_ERROR, &state)
}

/// Whether this node really sends the quoted packet's flow to `peer`. Otherwise the error may be forged.
#[inline(always)]
fn sent_to(frame: &Frame<'_>, peer: Be32) -> bool {
    let ends = match Ipv4::read(frame, L3) {
        Ok(ip) => frame.get::<4>(L3 + IPV4).map(|ports| (ip.dst, ip.proto, ports, Err(ip.src))),
        Err(_) => Ipv6::read(frame, L3).ok().and_then(|ip| {
            let ports = frame.get::<4>(L3 + IPV6)?;
            Some((ip.dst.embedded_ipv4(), ip.proto, ports, Ok(Digest::of(ip.src, lookup::uplink_v6()?.seed))))
        }),
    };
    let Some((dialled, proto, [a, b, c, d], client)) = ends else { return false };
    let (src_port, port) = (Be16::from_bytes([a, b]), Be16::from_bytes([c, d]));
    let Some(vip) = lookup::frontend(&VipKey { addr: dialled, port, proto, pad: 0 }) else { return false };
    let (cache_hash, cache_key) = match client {
        Ok(digest) => {
            let cache_key = digest.cache_key(src_port, vip.frontend);
            (Digest::cache_hash(cache_key), cache_key)
        }
        Err(client) => {
            (FlowHash::of(client, src_port, dialled, port), CacheEntry::key_of(client, src_port, vip.frontend))
        }
    };
    let node = backend_cache::backend_of(cache_hash, cache_key).and_then(|backend| NODES.get(backend.node));
    node.is_some_and(|node| node.addr == peer)
}

/// Whether an allocation on this node, or the node itself, sent the quoted packet.
#[inline(always)]
fn is_of_this_node(frame: &Frame<'_>) -> bool {
    let sender =
        Ipv4::read(frame, L3).map(|ip| ip.src).or_else(|_| Ipv6::read(frame, L3).map(|ip| ip.src.embedded_ipv4()));
    let is_own = |sender| uplink().is_some_and(|uplink| uplink.addr == sender || uplink.overlay_addr == sender);
    sender.is_ok_and(|sender| is_own(sender) || endpoint(sender).is_some())
}

/// The smallest MTU that is accepted: every host must support packets of this size (RFC 791). An error with a smaller
/// one may be an attack that tries to force tiny packets.
const MTU_MIN: u32 = 576;

/// Restores the addresses and ports that the backend used: the reply was rewritten for the client before it
/// went into the tunnel.
#[inline(always)]
fn undo_reverse_nat(frame: &mut Frame<'_>, backend: &Target, entry: Be32) -> Result<(), Reason> {
    if backend.port.is_zero() {
        return Err(Reason::StrayIcmpError); // an ICMP error itself, or a later fragment
    }
    let ports = if ether_type(frame).is_ok() { L3 + IPV4 } else { L3 + IPV6 };
    let ports = frame.get::<4>(ports).ok_or(Reason::StrayIcmpError)?;
    let (dialled_port, client_port) = (Be16::from_bytes([ports[0], ports[1]]), Be16::from_bytes([ports[2], ports[3]]));
    let sent = TunnelledReply { backend, entry, dialled_port, client_port };
    match Ipv4::read(frame, L3) {
        Ok(ip) => {
            let dst_port = sent.backend_side_port(ip.dst, ip.src)?;
            let ends = Rewrite { src: backend.addr, dst: ip.dst, src_port: backend.port, dst_port };
            rewrite_quoted(frame, L3, [ip.src, ip.dst], &ends).ok_or(Reason::Truncated)
        }
        Err(_) => {
            let uplink = lookup::uplink_v6().ok_or(Reason::StrayIcmpError)?;
            let ip = Ipv6::read(frame, L3).map_err(|_| Reason::StrayIcmpError)?;
            let seen = sent.backend_side_port(Digest::of(ip.dst, uplink.seed), ip.src.embedded_ipv4())?;
            put_source(frame, L3, uplink.ipv6_prefix.map_ipv4(backend.addr))
                .and_then(|()| frame.put(L3 + IPV6, backend.port.to_bytes()))
                .and_then(|()| frame.put(L3 + IPV6 + 2, seen.to_bytes()))
                .ok_or(Reason::Truncated)
        }
    }
}

/// The flow of a tunnelled reply, without its addresses.
struct TunnelledReply<'a> {
    backend: &'a Target,
    entry: Be32,
    dialled_port: Be16,
    client_port: Be16,
}

impl TunnelledReply<'_> {
    /// The client's port as the backend sees it.
    #[inline(always)]
    fn backend_side_port<C: Client>(&self, client: C, dialled: Be32) -> Result<Be16, Reason> {
        let &Self { backend, entry, dialled_port, client_port } = self;
        let flow = ClientFlow {
            client,
            client_port,
            dialled,
            dialled_port,
            backend: backend.addr,
            backend_port: backend.port,
            entry,
            direct: false,
            proto: backend.proto,
        };
        flow.backend_side_port().ok_or(Reason::StrayIcmpError)
    }
}

/// An error about a reply. The reply's source was the address that the client had dialled.
#[inline(always)]
fn on_error(frame: &mut Frame<'_>, ip: &Ipv4, quoted: &Quoted, uplink: &Uplink) -> Result<u32, Reason> {
    if quoted.dst_port == GENEVE_PORT && quoted.proto == PROTO_UDP && ip.dst == uplink.addr {
        return on_tunnel_error(frame, quoted.dst);
    }
    let key = VipKey { addr: quoted.src, port: quoted.src_port, proto: quoted.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&key) else { return on_router_error(frame, ip, quoted, uplink) };
    check_ttl(ip)?;
    let hash = FlowHash::of(quoted.dst, quoted.dst_port, quoted.src, quoted.src_port);
    let key = CacheEntry::key_of(quoted.dst, quoted.dst_port, vip.frontend);
    let backend = backend_cache::peek(&vip, hash, key, || hash.slot())?;
    let port = backend.port_for(quoted.src_port);
    let target = Target { addr: backend.addr, port, proto: quoted.proto };
    if backend.node == NODE_SELF {
        return deliver_error(frame, ip, quoted, target, uplink, Be32::default());
    }
    if snat::is_needed(backend, quoted.dst) {
        return on_client_error(frame, quoted, &target);
    }
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    send_to_node(frame, ip, uplink, node, hash.tunnel_port(), target, Kind::Forward)
}

/// Forwards ICMP errors about a client's packet, which the backend's node sent, to the client like any reply.
#[xdp(frags)]
pub fn xdp_reply_icmp(ctx: XdpContext) -> u32 {
    verdict(try_xdp_reply_icmp(&ctx))
}

#[inline(always)]
fn try_xdp_reply_icmp(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let ip = Ipv4::parse_any(&frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    if let Ok(Icmp::Error(quoted)) = Icmp::parse(&frame, L3, &ip)
        && is_port_unreachable(&frame, L3)
    {
        on_port_unreachable(&quoted);
    }
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    let hop = next_hop(&frame, uplink, [ip.src, ip.dst], ip.proto)?;
    decrement_ttl(&mut frame, L3).ok_or(Reason::Truncated)?;
    send_out(&mut frame, uplink, hop)
}

/// Rewrites an error for the backend that it concerns, as if the backend had talked to the client directly.
#[inline(always)]
fn deliver_error(
    frame: &mut Frame<'_>,
    ip: &Ipv4,
    quoted: &Quoted,
    target: Target,
    uplink: &Uplink,
    entry: Be32,
) -> Result<u32, Reason> {
    let flow = ClientFlow {
        client: quoted.dst,
        client_port: quoted.dst_port,
        dialled: quoted.src,
        dialled_port: quoted.src_port,
        backend: target.addr,
        backend_port: target.port,
        entry,
        direct: false,
        proto: quoted.proto,
    };
    let dst_port = flow.backend_side_port().ok_or(Reason::StrayIcmpError)?;
    let sent = Rewrite { src: target.addr, dst: quoted.dst, src_port: target.port, dst_port };
    let ends = ErrorRewrite { src: ip.src, dst: target.addr, quoted: sent };
    rewrite_error(frame, L3, ip, quoted, &ends).ok_or(Reason::Truncated)?;
    deliver_to(frame, target.addr, uplink, !entry.is_zero())
}

/// Handles tunnelled packets for a local backend that have no transport header of their own: ICMP errors and later
/// fragments. The tunnel's metadata is in the tail call state.
#[xdp(frags)]
pub fn xdp_tunnel_icmp_frag(ctx: XdpContext) -> u32 {
    verdict(try_xdp_tunnel_icmp_frag(&ctx))
}

#[inline(always)]
fn try_xdp_tunnel_icmp_frag(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let state = TAIL_CALL_STATE.get(0).ok_or(Reason::ProgramMissing)?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    let target = Target { addr: state.target, port: state.target_port, proto: state.proto };
    check_ttl(&Ipv4::parse_any(&frame, L3).map_err(|_| Reason::TunnelMalformed)?)?;
    match Ipv4::parse(&frame, L3) {
        Ok(ip) => match Icmp::parse(&frame, L3, &ip) {
            Ok(Icmp::Error(quoted)) if ip.proto == PROTO_ICMP && quoted.proto == target.proto => {
                deliver_error(&mut frame, &ip, &quoted, target, uplink, state.entry)
            }
            _ => Err(Reason::TunnelMalformed),
        },
        Err(Skip::Fragment) => {
            let ip = Ipv4::parse_any(&frame, L3).map_err(|_| Reason::TunnelMalformed)?;
            rewrite_addrs(&mut frame, L3, &ip, ip.src, target.addr).ok_or(Reason::Truncated)?;
            deliver_to(&mut frame, target.addr, uplink, true)
        }
        Err(_) => Err(Reason::TunnelMalformed),
    }
}
