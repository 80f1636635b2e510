//! ICMP at the uplink: answers echo requests to VIPs, and forwards ICMP errors to whoever sent the
//! packet that they are about.
//!
//! An ICMP error quotes the start of the offending packet. That quote identifies the flow, and has
//! to be translated like the flow's own packets.
//!
//! | the quoted packet is | handled by |
//! |---|---|
//! | a backend's reply to a client | [`on_error`] on the entry node, then [`deliver_error`] on the backend's node |
//! | a frame in this node's tunnel | [`on_tunnel_error`] |
//! | a packet to an external backend | [`on_router_error`] |
//! | a client's packet to a backend | [`xdp_reply_icmp`], on the entry node |

use crate::{
    shared::{
        backend_cache::{self, on_port_unreachable},
        flow_table::{Client, ClientFlow},
        hairpin,
        lookup::{self, endpoint, uplink},
        maps::{NODES, TAIL_CALL_STATE},
        snat,
    },
    uplink::{
        forward::{Arrival, Peer, check_ttl, deliver_to, route, send_to_node},
        frame::{Frame, PASS, entry_points, tail_call_with},
        snat::{on_client_error, on_router_error},
    },
};
use abi::{
    Be16, Be32, CacheEntry, NODE_SELF, PROTO_ICMP, PROTO_UDP, Reason, TailCallState, Uplink, VIP_ONLY_IPV6, VipKey,
    programs,
};
use packet::{
    ENCAP, FlowHash, GENEVE_PORT, IPV4, Inner, Ipv4, Kind, L3, Rewrite, Skip, Target, decrement_ttl, ether_type,
    icmp::{
        ERROR_HEADROOM, ErrorRewrite, Icmp, Quoted, is_port_unreachable, make_echo_reply, mtu_of, rewrite_error,
        rewrite_quoted,
    },
    ipv6::{Digest, IPV6, Ipv6, icmp::put_source},
    parse_tunnel, rewrite_addrs,
};

entry_points! {
    /// Handles every ICMP packet that arrives at the uplink outside a tunnel.
    xdp_icmp, tc_in_icmp => try_icmp
}

#[inline(always)]
fn try_icmp(frame: &mut impl Frame) -> Result<u32, Reason> {
    let Some(uplink) = uplink() else { return Ok(PASS) };
    let Ok(ip) = Ipv4::parse(frame, L3) else { return Ok(PASS) };
    match Icmp::parse(frame, L3, &ip) {
        Ok(Icmp::Echo) => on_echo(frame, &ip),
        // A genuine error goes to the source of the packet that it quotes.
        Ok(Icmp::Error(quoted)) if quoted.src == ip.dst => on_error(frame, &ip, &quoted, uplink),
        _ => Ok(PASS),
    }
}

/// Answers an echo request to the address of a service.
#[inline(always)]
fn on_echo(frame: &mut impl Frame, ip: &Ipv4) -> Result<u32, Reason> {
    if !lookup::answers_echoes(ip.dst, VIP_ONLY_IPV6) {
        return Ok(PASS);
    }
    make_echo_reply(frame, L3, ip).ok_or(Reason::Truncated)?;
    frame.reflect()
}

/// Handles a "packet too big" error about a tunnelled frame, which means that a network between the
/// nodes has a smaller MTU.
///
/// The quoted inner packet is taken out of the error and answered as if it had just arrived, so
/// that its sender learns the right size.
#[inline(always)]
fn on_tunnel_error(frame: &mut impl Frame, peer: Be32) -> Result<u32, Reason> {
    lookup::node(peer).ok_or(Reason::StrayIcmpError)?;
    let Some(mtu) = mtu_of(frame, L3) else { return Ok(PASS) };

    // Strip the error's own headers, and then those of the quoted tunnel.
    frame.pop(ERROR_HEADROOM).ok_or(Reason::AdjustRoomFailed)?;
    let Ok(Inner { kind, target }) = parse_tunnel(frame) else { return Err(Reason::StrayIcmpError) };
    frame.pop_tunnel().ok_or(Reason::AdjustRoomFailed)?;

    // Anybody can send such an error, so check that this node has really sent the inner packet.
    match kind {
        Kind::Forward | Kind::ForwardDsr if is_flow_tunnelled_to(frame, peer) => {}
        Kind::Plain if is_from_this_node(frame) => {}
        Kind::Reply => undo_reverse_nat(frame, &target, peer)?,
        _ => return Err(Reason::StrayIcmpError),
    }

    // Tell the inner packet's sender how much fits into the tunnel.
    let mtu = (mtu as u32).saturating_sub(ENCAP as u32).max(MTU_MIN);
    let state =
        TailCallState { reject_reason: Reason::TooBig.code(), mtu, kind: kind as u32, ..TailCallState::default() };
    tail_call_with(frame, programs::ICMP_ERROR, &state)
}

/// The client of a quoted packet, as the backend cache identifies it.
enum QuotedClient {
    Ipv6(Digest),
    Ipv4(Be32),
}

/// Whether this node really sends the quoted packet's flow to `peer`. Otherwise the error may be
/// forged.
#[inline(always)]
fn is_flow_tunnelled_to(frame: &impl Frame, peer: Be32) -> bool {
    // Read the flow from the quoted packet, which may be of either family.
    let flow = match Ipv4::read(frame, L3) {
        Ok(ip) => frame.get::<4>(L3 + IPV4).map(|ports| (ip.dst, ip.proto, ports, QuotedClient::Ipv4(ip.src))),
        Err(_) => Ipv6::read(frame, L3).ok().and_then(|ip| {
            let ports = frame.get::<4>(L3 + IPV6)?;
            Some((
                ip.dst.embedded_ipv4(),
                ip.proto,
                ports,
                QuotedClient::Ipv6(Digest::of(ip.src, lookup::uplink_v6()?.seed)),
            ))
        }),
    };
    let Some((original_dst, proto, [a, b, c, d], client)) = flow else { return false };
    let src_port = Be16::from_bytes([a, b]);
    let port = Be16::from_bytes([c, d]);

    // Find the flow's cached backend, and compare that backend's node.
    let Some(vip) = lookup::frontend(&VipKey { addr: original_dst, port, proto, pad: 0 }) else { return false };
    let (cache_hash, cache_key) = match client {
        QuotedClient::Ipv6(digest) => {
            let cache_key = digest.cache_key(src_port, vip.frontend);
            (Digest::cache_hash(cache_key), cache_key)
        }
        QuotedClient::Ipv4(client) => {
            (FlowHash::of(client, src_port, original_dst, port), CacheEntry::key_of(client, src_port, vip.frontend))
        }
    };
    let node = backend_cache::backend_of(cache_hash, cache_key).and_then(|backend| NODES.get(backend.node));
    node.is_some_and(|node| node.addr == peer)
}

/// Whether an allocation on this node, or the node itself, sent the quoted packet.
#[inline(always)]
fn is_from_this_node(frame: &impl Frame) -> bool {
    let sender =
        Ipv4::read(frame, L3).map(|ip| ip.src).or_else(|_| Ipv6::read(frame, L3).map(|ip| ip.src.embedded_ipv4()));
    let is_own = |sender| uplink().is_some_and(|uplink| uplink.addr == sender || uplink.overlay_addr == sender);
    sender.is_ok_and(|sender| is_own(sender) || endpoint(sender).is_some())
}

/// The smallest MTU that is accepted: every host must support packets of this size (RFC 791). An
/// error with a smaller one may be an attack that tries to force tiny packets.
const MTU_MIN: u32 = 576;

/// Gives a quoted reply the addresses and ports that the backend used, so that the backend's kernel
/// finds the socket. The reply was rewritten for the client before it went into the tunnel.
#[inline(always)]
fn undo_reverse_nat(frame: &mut impl Frame, backend: &Target, entry: Be32) -> Result<(), Reason> {
    if backend.port.is_zero() {
        // The quoted packet is an ICMP error itself, or a later fragment.
        return Err(Reason::StrayIcmpError);
    }
    let ports_at = if ether_type(frame).is_ok() { L3 + IPV4 } else { L3 + IPV6 };
    let ports = frame.get::<4>(ports_at).ok_or(Reason::StrayIcmpError)?;
    let original_dst_port = Be16::from_bytes([ports[0], ports[1]]);
    let client_port = Be16::from_bytes([ports[2], ports[3]]);
    let reply = TunnelledReply { backend, entry, original_dst_port, client_port };
    match Ipv4::read(frame, L3) {
        Ok(ip) => {
            let dst_port = reply.backend_side_port(ip.dst, ip.src)?;
            let restored = Rewrite { src: backend.addr, dst: ip.dst, src_port: backend.port, dst_port };
            rewrite_quoted(frame, L3, [ip.src, ip.dst], &restored).ok_or(Reason::Truncated)
        }
        Err(_) => {
            let uplink = lookup::uplink_v6().ok_or(Reason::StrayIcmpError)?;
            let ip = Ipv6::read(frame, L3).map_err(|_| Reason::StrayIcmpError)?;
            let dst_port = reply.backend_side_port(Digest::of(ip.dst, uplink.seed), ip.src.embedded_ipv4())?;
            put_source(frame, L3, uplink.ipv6_prefix.map_ipv4(backend.addr))
                .and_then(|()| frame.put(L3 + IPV6, backend.port.to_bytes()))
                .and_then(|()| frame.put(L3 + IPV6 + 2, dst_port.to_bytes()))
                .ok_or(Reason::Truncated)
        }
    }
}

/// The flow of a tunnelled reply, without its addresses.
struct TunnelledReply<'a> {
    backend: &'a Target,
    entry: Be32,
    original_dst_port: Be16,
    client_port: Be16,
}

impl TunnelledReply<'_> {
    /// The client's port as the backend sees it.
    #[inline(always)]
    fn backend_side_port<C: Client>(&self, client: C, original_dst: Be32) -> Result<Be16, Reason> {
        let &Self { backend, entry, original_dst_port, client_port } = self;
        let flow = ClientFlow {
            client,
            client_port,
            original_dst,
            original_dst_port,
            backend: backend.addr,
            backend_port: backend.port,
            entry,
            is_dsr: false,
            proto: backend.proto,
        };
        flow.backend_side_port().ok_or(Reason::StrayIcmpError)
    }
}

/// Handles an error about a packet that left this node. Usually that was a backend's reply, so the
/// quoted source is the flow's original destination, and the quoted destination is its client.
#[inline(always)]
fn on_error(frame: &mut impl Frame, ip: &Ipv4, quoted: &Quoted, uplink: &Uplink) -> Result<u32, Reason> {
    if quoted.dst_port == GENEVE_PORT && quoted.proto == PROTO_UDP && ip.dst == uplink.addr {
        return on_tunnel_error(frame, quoted.dst);
    }
    let key = VipKey { addr: quoted.src, port: quoted.src_port, proto: quoted.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&key) else { return on_router_error(frame, ip, quoted, uplink) };
    check_ttl(ip)?;

    // Find the flow's backend, as for a packet from the client.
    let hash = FlowHash::of(quoted.dst, quoted.dst_port, quoted.src, quoted.src_port);
    let cache_key = CacheEntry::key_of(quoted.dst, quoted.dst_port, vip.frontend);
    let backend = backend_cache::peek(&vip, hash, cache_key, || hash.slot())?;
    let port = backend.port_for(quoted.src_port);
    let target = Target { addr: backend.addr, port, proto: quoted.proto };

    // Send the error the way that the client's packets take.
    if backend.node == NODE_SELF {
        return deliver_error(frame, ip, quoted, target, uplink, Be32::default());
    }
    if snat::is_needed(backend, quoted.dst) {
        return on_client_error(frame, quoted, &target);
    }
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    send_to_node(frame, ip, uplink, node, hash.tunnel_port(), target, Kind::Forward)
}

entry_points! {
    /// Forwards an ICMP error about a client's packet to that client. The backend's node has translated
    /// the error and tunnelled it here like any reply.
    xdp_reply_icmp, tc_in_reply_icmp => try_reply_icmp
}

#[inline(always)]
fn try_reply_icmp(frame: &mut impl Frame) -> Result<u32, Reason> {
    let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    // "Port unreachable" means that the backend has stopped, so its UDP flow must select another.
    if let Ok(Icmp::Error(quoted)) = Icmp::parse(frame, L3, &ip)
        && is_port_unreachable(frame, L3)
    {
        on_port_unreachable(&quoted);
    }
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    decrement_ttl(frame, L3).ok_or(Reason::Truncated)?;
    route(frame, uplink, [ip.src, ip.dst], ip.proto, Peer::Client)
}

/// Rewrites an error for the backend that it concerns, as if the backend had talked to the client
/// directly.
#[inline(always)]
fn deliver_error(
    frame: &mut impl Frame,
    ip: &Ipv4,
    quoted: &Quoted,
    target: Target,
    uplink: &Uplink,
    entry: Be32,
) -> Result<u32, Reason> {
    let flow = ClientFlow {
        client: quoted.dst,
        client_port: quoted.dst_port,
        original_dst: quoted.src,
        original_dst_port: quoted.src_port,
        backend: target.addr,
        backend_port: target.port,
        entry,
        is_dsr: false,
        proto: quoted.proto,
    };
    let dst_port = flow.backend_side_port().ok_or(Reason::StrayIcmpError)?;
    let new_quote = Rewrite { src: target.addr, dst: quoted.dst, src_port: target.port, dst_port };
    let translated = ErrorRewrite { src: ip.src, dst: target.addr, quoted: new_quote };
    rewrite_error(frame, L3, ip, quoted, &translated).ok_or(Reason::Truncated)?;
    deliver_to(frame, target.addr, uplink, Arrival::through(entry))
}

entry_points! {
    /// Handles tunnelled packets for a local backend that have no transport header of their own: ICMP
    /// errors and later fragments. The tunnel's metadata is in the tail call state.
    xdp_tunnel_icmp_frag, tc_in_tunnel_icmp_frag => try_tunnel_icmp_frag
}

#[inline(always)]
fn try_tunnel_icmp_frag(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = TAIL_CALL_STATE.get(0).ok_or(Reason::ProgramMissing)?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    let target = Target { addr: state.target, port: state.target_port, proto: state.proto };
    check_ttl(&Ipv4::parse_any(frame, L3).map_err(|_| Reason::TunnelMalformed)?)?;
    match Ipv4::parse(frame, L3) {
        Ok(ip) => match Icmp::parse(frame, L3, &ip) {
            // An ICMP error about one of the backend's replies.
            Ok(Icmp::Error(quoted)) if ip.proto == PROTO_ICMP && quoted.proto == target.proto => {
                deliver_error(frame, &ip, &quoted, target, uplink, state.entry)
            }
            _ => Err(Reason::TunnelMalformed),
        },
        Err(Skip::Fragment) => {
            // A later fragment has no ports, so only its addresses are translated.
            let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::TunnelMalformed)?;
            let src = if hairpin::hides_source([ip.src, ip.dst], target.addr, uplink) { ip.dst } else { ip.src };
            rewrite_addrs(frame, L3, &ip, src, target.addr).ok_or(Reason::Truncated)?;
            deliver_to(frame, target.addr, uplink, Arrival::Tunnelled)
        }
        Err(_) => Err(Reason::TunnelMalformed),
    }
}
