//! IPv6 packets without ports: ICMPv6 and fragments. `icmp` and `fragment` handle them for IPv4.

use crate::{
    shared::{
        admission::tail_call_state,
        backend_cache::{self, on_port_unreachable_v6},
        external_addrs,
        flow_table::ClientFlow,
        ip::redirect,
        lookup::{self, endpoint, uplink_v6},
        maps::{BACKENDS, FRAGMENTS, NODES},
        metrics,
    },
    xdp::{
        frame::{Frame, tail_call, verdict},
        ipv6::{load_balance, parse_transport, send_routed, send_to_node_v6, snat},
        vlan,
    },
};
use abi::{
    BACKEND_EXTERNAL, Be32, Fragment, FragmentKey, NODE_SELF, Reason, TailCallState, Uplink, VIP_ONLY_IPV4, VipKey,
    programs,
};
use aya_ebpf::{
    bindings::{BPF_ANY, xdp_action::XDP_PASS},
    macros::xdp,
    programs::XdpContext,
};
use core::hint::black_box;
use packet::{
    ENCAP, FlowHash, Kind, L3, Target,
    ipv6::{
        self, Digest, Ipv6,
        icmp::{
            FragmentHeader, Icmp, Quoted, is_port_unreachable, make_echo_reply, put_destination, put_source,
            rewrite_error,
        },
    },
    set_macs,
};

#[xdp(frags)]
pub fn xdp_v6_icmp(ctx: XdpContext) -> u32 {
    verdict(try_xdp_v6_icmp(&ctx))
}

#[inline(always)]
fn try_xdp_v6_icmp(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let Some(uplink) = uplink_v6() else { return Ok(XDP_PASS) };
    let ip = Ipv6::parse(&frame, L3).map_err(|_| Reason::Truncated)?;
    let Some(dialled) = external_addrs::ipv4_key(uplink, ip.dst) else { return Ok(XDP_PASS) };
    match Icmp::parse(&frame, L3, &ip) {
        Icmp::Echo if lookup::answers_echoes(dialled, VIP_ONLY_IPV4) => {
            make_echo_reply(&mut frame, L3, &ip).ok_or(Reason::Truncated)?;
            vlan::reflect(&mut frame)
        }
        Icmp::Error(quoted) if quoted.src == ip.dst => on_error(&mut frame, &ip, &quoted, dialled, uplink),
        _ => Ok(XDP_PASS),
    }
}

/// An error about a reply. The reply's source was the address that the client had dialled.
#[inline(always)]
fn on_error(frame: &mut Frame<'_>, ip: &Ipv6, quoted: &Quoted, dialled: Be32, uplink: &Uplink) -> Result<u32, Reason> {
    let key = VipKey { addr: dialled, port: quoted.src_port, proto: quoted.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&key) else {
        // It may be about a packet that this node has translated for a client.
        return Ok(tail_call(frame, programs::V6_SNAT_REPLY).unwrap_or(XDP_PASS));
    };
    if ip.hop_limit <= 1 {
        return Err(Reason::TtlExpired);
    }
    let cache_key = Digest::of(quoted.dst, uplink.seed).cache_key(quoted.dst_port, vip.frontend);
    let cache_hash = Digest::cache_hash(cache_key);
    let slot = || ipv6::flow_hash(quoted.dst, quoted.dst_port, dialled, quoted.src_port).slot();
    let backend = backend_cache::peek(&lookup::for_ipv6(&vip, &key).unwrap_or(vip), cache_hash, cache_key, slot)?;
    let port = backend.port_for(quoted.src_port);
    let target = Target { addr: backend.addr, port, proto: quoted.proto };
    if backend.node == NODE_SELF {
        return deliver_error(frame, ip, quoted, dialled, target, uplink, Be32::default());
    }
    if backend.flags & BACKEND_EXTERNAL != 0 {
        return snat::on_client_error(frame, quoted, dialled, &target, uplink);
    }
    if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        let inside = uplink.ipv6_prefix.map_ipv4(dialled);
        let sent = Quoted { src: inside, ..*quoted };
        rewrite_error(frame, L3, ip, quoted, [ip.src, inside], &sent).ok_or(Reason::Truncated)?;
    }
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    send_to_node_v6(frame, ip, uplink, node, cache_hash, Kind::Forward, target)
}

/// Rewrites an error for the backend that it concerns, as if the backend had talked to the client directly.
#[inline(always)]
fn deliver_error(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    quoted: &Quoted,
    dialled: Be32,
    target: Target,
    uplink: &Uplink,
    entry: Be32,
) -> Result<u32, Reason> {
    let flow = ClientFlow {
        client: Digest::of(quoted.dst, uplink.seed),
        client_port: quoted.dst_port,
        dialled,
        dialled_port: quoted.src_port,
        backend: target.addr,
        backend_port: target.port,
        entry,
        direct: false,
        proto: quoted.proto,
    };
    let dst_port = flow.backend_side_port().ok_or(Reason::StrayIcmpError)?;
    let backend = uplink.ipv6_prefix.map_ipv4(target.addr);
    let sent = Quoted { src: backend, src_port: target.port, dst_port, ..*quoted };
    rewrite_error(frame, L3, ip, quoted, [ip.src, backend], &sent).ok_or(Reason::Truncated)?;
    deliver_to(frame, ip, target.addr, uplink)
}

/// Delivers a packet that is addressed to a backend on this node.
#[inline(always)]
fn deliver_to(frame: &mut Frame<'_>, ip: &Ipv6, to: Be32, uplink: &Uplink) -> Result<u32, Reason> {
    ipv6::decrement_hop_limit(frame, L3, ip).ok_or(Reason::Truncated)?;
    if to == uplink.addr {
        set_macs(frame, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
        return Ok(XDP_PASS);
    }
    let endpoint = endpoint(to).ok_or(Reason::NotOurEndpoint)?;
    set_macs(frame, endpoint.mac, endpoint.host_mac).ok_or(Reason::Truncated)?;
    Ok(redirect(endpoint.ifindex))
}

#[xdp(frags)]
pub fn xdp_v6_fragment(ctx: XdpContext) -> u32 {
    verdict(try_xdp_v6_fragment(&ctx))
}

#[inline(always)]
fn try_xdp_v6_fragment(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let Some(uplink) = uplink_v6() else { return Ok(XDP_PASS) };
    let header = Ipv6::parse(&frame, L3).map_err(|_| Reason::Truncated)?;
    let Some(dialled) = external_addrs::ipv4_key(uplink, header.dst) else { return Ok(XDP_PASS) };
    // A fragment header behind other extension headers is not looked for.
    let fragment = FragmentHeader::parse(&frame, L3, &header).ok_or(Reason::Fragment)?;
    let key = fragment.key(&header, uplink.seed);
    if !fragment.first {
        return on_later(&mut frame, &header, key, dialled, uplink);
    }
    // The compiler knows that the packet is long enough and would remove the bounds check that the verifier
    // needs.
    let header = Ipv6 { total_len: black_box(header.total_len), ..header };
    let (ip, l4) = parse_transport(&header, &frame).map_err(|_| Reason::Fragment)?;
    load_balance(&mut frame, &ip, &l4, dialled, uplink, |backend| {
        let _ = FRAGMENTS.insert(key, Fragment { backend, ..Fragment::default() }, BPF_ANY as u64);
    })
}

#[inline(always)]
fn on_later(frame: &mut Frame<'_>, ip: &Ipv6, key: FragmentKey, dialled: Be32, uplink: &Uplink) -> Result<u32, Reason> {
    // SAFETY: copied at once; an id is one word.
    let first = unsafe { FRAGMENTS.get(key) }.copied().ok_or(Reason::Fragment)?;
    let id = first.backend;
    if id == abi::BACKEND_NONE {
        return snat::on_later_reply_fragment(frame, ip, key, first.dialled, uplink);
    }
    let backend = BACKENDS.get(id).filter(|backend| !backend_cache::is_gone(backend)).ok_or(Reason::BackendDown)?;
    if ip.hop_limit <= 1 {
        return Err(Reason::TtlExpired);
    }
    metrics::backend(id, ip.total_len as u16, false);
    if backend.flags & BACKEND_EXTERNAL != 0 {
        return snat::on_later_fragment(frame, ip, backend.addr, uplink);
    }
    let here = backend.node == NODE_SELF;
    let dst = uplink.ipv6_prefix.map_ipv4(if here { backend.addr } else { dialled });
    put_destination(frame, L3, dst).ok_or(Reason::Truncated)?;
    if here {
        return deliver_to(frame, ip, backend.addr, uplink);
    }
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    if ip.total_len as usize + ENCAP > node.mtu(uplink) as usize {
        return Err(Reason::TooBig); // the first fragment caused an ICMP error
    }
    let target = Target { addr: backend.addr, port: backend.port, proto: ip.proto };
    let hash = FlowHash::of(ipv6::client_surrogate(ip.src), backend.port, dialled, backend.port);
    send_to_node_v6(frame, ip, uplink, node, hash, Kind::Forward, target)
}

/// Handles tunnelled packets without a transport header of their own. The tunnel's metadata is in the tail call state.
#[xdp(frags)]
pub fn xdp_v6_tunnel_icmp_frag(ctx: XdpContext) -> u32 {
    verdict(try_xdp_v6_tunnel_icmp_frag(&ctx))
}

#[inline(always)]
fn try_xdp_v6_tunnel_icmp_frag(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let state: &TailCallState = tail_call_state()?;
    let uplink = uplink_v6().ok_or(Reason::ProgramMissing)?;
    let ip = Ipv6::parse(&frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    let quoted = match Icmp::parse(&frame, L3, &ip) {
        Icmp::Error(quoted) => Some(quoted),
        _ if FragmentHeader::parse(&frame, L3, &ip).is_some_and(|fragment| !fragment.first) => None,
        _ => return Err(Reason::TunnelMalformed),
    };
    if state.kind == Kind::Reply as u32 {
        if let Some(quoted) = quoted.as_ref().filter(|_| is_port_unreachable(&frame, L3)) {
            on_port_unreachable_v6(quoted, uplink);
        }
        return reply_from_external_addr(&mut frame, &ip, quoted, uplink);
    }
    let target = Target { addr: state.target, port: state.target_port, proto: state.proto };
    match quoted {
        Some(quoted) if quoted.proto == target.proto && quoted.src.has_same_prefix(uplink.ipv6_prefix) => {
            deliver_error(&mut frame, &ip, &quoted, quoted.src.embedded_ipv4(), target, uplink, state.entry)
        }
        Some(_) => Err(Reason::TunnelMalformed),
        None => {
            put_destination(&mut frame, L3, uplink.ipv6_prefix.map_ipv4(target.addr)).ok_or(Reason::Truncated)?;
            deliver_to(&mut frame, &ip, target.addr, uplink)
        }
    }
}

/// Sends a packet to a client that dialled one of this node's own addresses, which must become the packet's source.
#[inline(always)]
fn reply_from_external_addr(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    quoted: Option<Quoted>,
    uplink: &Uplink,
) -> Result<u32, Reason> {
    let external = external_addrs::to_external(uplink, ip.src);
    match quoted {
        Some(quoted) => {
            let sent = Quoted { dst: external, ..quoted };
            rewrite_error(frame, L3, ip, &quoted, [external, ip.dst], &sent).ok_or(Reason::Truncated)?;
        }
        None => put_source(frame, L3, external).ok_or(Reason::Truncated)?,
    }
    ipv6::decrement_hop_limit(frame, L3, ip).ok_or(Reason::Truncated)?;
    send_routed(frame, ip, external, uplink)
}
