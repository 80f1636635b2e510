//! IPv6 packets without ports: ICMPv6 and fragments. They take the same ways as their IPv4
//! counterparts in `uplink::icmp` and `uplink::fragment`.

use crate::{
    shared::{
        admission::tail_call_state,
        backend_cache::{self, on_port_unreachable_v6},
        external_addrs,
        flow_table::ClientFlow,
        hairpin,
        lookup::{self, uplink_v6},
        maps::{BACKENDS, FRAGMENTS, NODES},
        telemetry::metrics,
    },
    uplink::{
        forward::{self, Arrival, Peer},
        frame::{Frame, PASS, entry_points, tail_call},
        ipv6::{load_balance, parse_transport, send_routed, send_to_node_v6, snat},
    },
};
use abi::{
    BACKEND_EXTERNAL, Be32, Fragment, FragmentKey, NODE_SELF, Reason, TailCallState, Uplink, VIP_ONLY_IPV4, VipKey,
    programs,
};
use aya_ebpf::bindings::BPF_ANY;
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
};

entry_points! {
    /// Answers ICMPv6 echo requests to services, and forwards errors about their replies.
    xdp_v6_icmp, tc_in_v6_icmp => try_v6_icmp
}

#[inline(always)]
fn try_v6_icmp(frame: &mut impl Frame) -> Result<u32, Reason> {
    let Some(uplink) = uplink_v6() else { return Ok(PASS) };
    let ip = Ipv6::parse(frame, L3).map_err(|_| Reason::Truncated)?;
    let Some(original_dst) = external_addrs::ipv4_key(uplink, ip.dst) else { return Ok(PASS) };
    match Icmp::parse(frame, L3, &ip) {
        Icmp::Echo if lookup::answers_echoes(original_dst, VIP_ONLY_IPV4) => {
            make_echo_reply(frame, L3, &ip).ok_or(Reason::Truncated)?;
            frame.reflect()
        }
        // A genuine error goes to the source of the packet that it quotes.
        Icmp::Error(quoted) if quoted.src == ip.dst => on_error(frame, &ip, &quoted, original_dst, uplink),
        _ => Ok(PASS),
    }
}

/// Handles an error about a backend's reply. The quoted source is the flow's original destination,
/// and the quoted destination is its client.
#[inline(always)]
fn on_error(
    frame: &mut impl Frame,
    ip: &Ipv6,
    quoted: &Quoted,
    original_dst: Be32,
    uplink: &Uplink,
) -> Result<u32, Reason> {
    let key = VipKey { addr: original_dst, port: quoted.src_port, proto: quoted.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&key) else {
        // It may be about a packet that this node has translated for a client.
        return Ok(tail_call(frame, programs::V6_SNAT_REPLY).unwrap_or(PASS));
    };
    if ip.hop_limit <= 1 {
        return Err(Reason::TtlExpired);
    }

    // Find the flow's backend, as for a packet from the client.
    let cache_key = Digest::of(quoted.dst, uplink.seed).cache_key(quoted.dst_port, vip.frontend);
    let cache_hash = Digest::cache_hash(cache_key);
    let slot = || ipv6::flow_hash(quoted.dst, quoted.dst_port, original_dst, quoted.src_port).slot();
    let backend = backend_cache::peek(&lookup::for_ipv6(&vip, &key).unwrap_or(vip), cache_hash, cache_key, slot)?;
    let port = backend.port_for(quoted.src_port);
    let target = Target { addr: backend.addr, port, proto: quoted.proto };

    // Send the error the way that the client's packets take.
    if backend.node == NODE_SELF {
        return deliver_error(frame, ip, quoted, original_dst, target, uplink, Be32::default());
    }
    if backend.flags & BACKEND_EXTERNAL != 0 {
        return snat::on_client_error(frame, quoted, original_dst, &target, uplink);
    }
    if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        // The backend's node knows this node's external address only in its mapped form.
        let mapped = uplink.ipv6_prefix.map_ipv4(original_dst);
        let new_quote = Quoted { src: mapped, ..*quoted };
        rewrite_error(frame, L3, ip, quoted, [ip.src, mapped], &new_quote).ok_or(Reason::Truncated)?;
    }
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    send_to_node_v6(frame, ip, uplink, node, cache_hash, Kind::Forward, target)
}

/// Rewrites an error for the backend that it concerns, as if the backend had talked to the client
/// directly.
#[inline(always)]
fn deliver_error(
    frame: &mut impl Frame,
    ip: &Ipv6,
    quoted: &Quoted,
    original_dst: Be32,
    target: Target,
    uplink: &Uplink,
    entry: Be32,
) -> Result<u32, Reason> {
    let flow = ClientFlow {
        client: Digest::of(quoted.dst, uplink.seed),
        client_port: quoted.dst_port,
        original_dst,
        original_dst_port: quoted.src_port,
        backend: target.addr,
        backend_port: target.port,
        entry,
        is_dsr: false,
        proto: quoted.proto,
    };
    let dst_port = flow.backend_side_port().ok_or(Reason::StrayIcmpError)?;
    let backend = uplink.ipv6_prefix.map_ipv4(target.addr);
    let new_quote = Quoted { src: backend, src_port: target.port, dst_port, ..*quoted };
    rewrite_error(frame, L3, ip, quoted, [ip.src, backend], &new_quote).ok_or(Reason::Truncated)?;
    deliver_to(frame, ip, target.addr, uplink, Arrival::through(entry))
}

/// Delivers a packet that is addressed to a backend on this node.
#[inline(always)]
fn deliver_to(
    frame: &mut impl Frame,
    ip: &Ipv6,
    backend: Be32,
    uplink: &Uplink,
    arrival: Arrival,
) -> Result<u32, Reason> {
    frame.decrement_hop_limit(ip)?;
    forward::deliver_to(frame, backend, uplink, arrival)
}

entry_points! {
    /// Handles every IPv6 fragment that arrives at the uplink outside a tunnel.
    xdp_v6_fragment, tc_in_v6_fragment => try_v6_fragment
}

#[inline(always)]
fn try_v6_fragment(frame: &mut impl Frame) -> Result<u32, Reason> {
    let Some(uplink) = uplink_v6() else { return Ok(PASS) };
    let header = Ipv6::parse(frame, L3).map_err(|_| Reason::Truncated)?;
    let Some(original_dst) = external_addrs::ipv4_key(uplink, header.dst) else { return Ok(PASS) };
    // A fragment header behind other extension headers is not looked for.
    let fragment = FragmentHeader::parse(frame, L3, &header).ok_or(Reason::Fragment)?;
    let key = fragment.key(&header, uplink.seed);
    if !fragment.first {
        return on_later_fragment(frame, &header, key, original_dst, uplink);
    }

    // Balance the first fragment, and record its backend for the later ones. The compiler knows
    // that the packet is long enough; without `black_box` it would remove a bounds check that the
    // verifier needs.
    let header = Ipv6 { total_len: black_box(header.total_len), ..header };
    let (ip, l4) = parse_transport(&header, frame).map_err(|_| Reason::Fragment)?;
    load_balance(frame, &ip, &l4, original_dst, uplink, |backend| {
        let _ = FRAGMENTS.insert(key, Fragment { backend, ..Fragment::default() }, BPF_ANY as u64);
    })
}

/// Sends a later fragment to where the first fragment of its datagram went.
#[inline(always)]
fn on_later_fragment(
    frame: &mut impl Frame,
    ip: &Ipv6,
    key: FragmentKey,
    original_dst: Be32,
    uplink: &Uplink,
) -> Result<u32, Reason> {
    // SAFETY: the value is copied at once; an id is one word.
    let first = unsafe { FRAGMENTS.get(key) }.copied().ok_or(Reason::Fragment)?;
    let id = first.backend;
    // An entry without a backend was made for the reply of an external backend.
    if id == abi::BACKEND_NONE {
        return snat::on_later_reply_fragment(frame, ip, key, first.original_dst, uplink);
    }
    let backend = BACKENDS.get(id).filter(|backend| !backend_cache::is_gone(backend)).ok_or(Reason::BackendDown)?;
    if ip.hop_limit <= 1 {
        return Err(Reason::TtlExpired);
    }
    metrics::later_fragment(id, ip.total_len as u16);
    if backend.flags & BACKEND_EXTERNAL != 0 {
        return snat::on_later_fragment(frame, ip, backend.addr, uplink);
    }

    // A local backend gets its own address. Another node gets the mapped form of the original
    // destination, and translates that itself.
    let is_local = backend.node == NODE_SELF;
    let dst = uplink.ipv6_prefix.map_ipv4(if is_local { backend.addr } else { original_dst });
    frame.discard_received_sum();
    put_destination(frame, L3, dst).ok_or(Reason::Truncated)?;
    if is_local {
        return deliver_to(frame, ip, backend.addr, uplink, Arrival::Direct);
    }
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    if ip.total_len as usize + ENCAP > node.mtu(uplink) as usize {
        // No ICMP error is sent here, because the first fragment has caused one already.
        return Err(Reason::TooBig);
    }
    let target = Target { addr: backend.addr, port: backend.port, proto: ip.proto };
    // The backend's port replaces the ports that the fragment lacks.
    let hash = FlowHash::of(ipv6::client_surrogate(ip.src), backend.port, original_dst, backend.port);
    send_to_node_v6(frame, ip, uplink, node, hash, Kind::Forward, target)
}

entry_points! {
    /// Handles tunnelled packets without a transport header of their own. The tunnel's metadata is in
    /// the tail call state.
    xdp_v6_tunnel_icmp_frag, tc_in_v6_tunnel_icmp_frag => try_v6_tunnel_icmp_frag
}

#[inline(always)]
fn try_v6_tunnel_icmp_frag(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state: &TailCallState = tail_call_state()?;
    let uplink = uplink_v6().ok_or(Reason::ProgramMissing)?;
    let ip = Ipv6::parse(frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    match Icmp::parse(frame, L3, &ip) {
        Icmp::Error(quoted) => on_tunnelled_error(frame, &ip, &quoted, state, uplink),
        _ if FragmentHeader::parse(frame, L3, &ip).is_some_and(|fragment| !fragment.first) => {
            on_tunnelled_later_fragment(frame, &ip, state, uplink)
        }
        _ => Err(Reason::TunnelMalformed),
    }
}

#[inline(always)]
fn on_tunnelled_error(
    frame: &mut impl Frame,
    ip: &Ipv6,
    quoted: &Quoted,
    state: &TailCallState,
    uplink: &Uplink,
) -> Result<u32, Reason> {
    // On the entry node, the error is on its way back to a client. The external address that the
    // client connected to must become its source.
    if state.kind == Kind::Reply as u32 {
        if is_port_unreachable(frame, L3) {
            on_port_unreachable_v6(quoted, uplink);
        }
        let external = external_addrs::to_external(uplink, ip.src);
        let new_quote = Quoted { dst: external, ..*quoted };
        rewrite_error(frame, L3, ip, quoted, [external, ip.dst], &new_quote).ok_or(Reason::Truncated)?;
        frame.decrement_hop_limit(ip)?;
        return send_routed(frame, ip, external, uplink, Peer::Client);
    }

    // On the backend's node, it is for the backend that the tunnel names.
    let target = Target { addr: state.target, port: state.target_port, proto: state.proto };
    if quoted.proto != target.proto || !quoted.src.has_same_prefix(uplink.ipv6_prefix) {
        return Err(Reason::TunnelMalformed);
    }
    deliver_error(frame, ip, quoted, quoted.src.embedded_ipv4(), target, uplink, state.entry)
}

/// Takes the same two ways as [`on_tunnelled_error`].
#[inline(always)]
fn on_tunnelled_later_fragment(
    frame: &mut impl Frame,
    ip: &Ipv6,
    state: &TailCallState,
    uplink: &Uplink,
) -> Result<u32, Reason> {
    if state.kind == Kind::Reply as u32 {
        let external = external_addrs::to_external(uplink, ip.src);
        put_source(frame, L3, external).ok_or(Reason::Truncated)?;
        frame.decrement_hop_limit(ip)?;
        return send_routed(frame, ip, external, uplink, Peer::Client);
    }
    frame.discard_received_sum();
    put_destination(frame, L3, uplink.ipv6_prefix.map_ipv4(state.target)).ok_or(Reason::Truncated)?;
    if hairpin::hides_source_v6([ip.src, ip.dst], state.target, uplink) {
        put_source(frame, L3, ip.dst).ok_or(Reason::Truncated)?;
    }
    deliver_to(frame, ip, state.target, uplink, Arrival::Tunnelled)
}
