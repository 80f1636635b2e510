//! IPv6 at the uplink. Each overlay IPv6 address is mapped from an IPv4 address (`abi::Ip6`), by which services, nodes
//! and allocations are found, so both families share one set of tables. External clients are identified by a digest of
//! their address.
//!
//! ```text
//! client ─ xdp_uplink ─ xdp_v6 ─── tunnel ─── xdp_uplink ─ xdp_v6_tunnel ─┐
//!                          └────────────── local ──────────────────── xdp_v6_admit ─ xdp_v6_deliver ─ veth
//! ```
//!
//! Inside the overlay, packets are addressed to mapped addresses only. For a packet to the node's external address, the
//! entry node sets its own mapped address as the destination, and reverses that in replies. Neither needs any state.
//! For DSR, the entry node also sends the dialled address (`packet::ipv6::put_dsr_half`), and the backend's node puts
//! it into the replies.

mod icmp_frag;
mod snat;

use crate::{
    shared::{
        admission::{find_or_admit, reject_flow, tail_call_state},
        backend_cache::{self, CacheHandle, on_port_unreachable_v6},
        events, external_addrs, host_sockets,
        ip::{AF_INET6, from_words, launder_offset, redirect, to_words},
        lookup::{self, endpoint, uplink_v6},
        maps::{BACKENDS, NODES},
        metrics, mtu, policy,
        snat::{client_key_v6, is_snat_port},
    },
    xdp::{
        forward::{encapsulate, read_mac},
        frame::{Frame, tail_call, tail_call_with, verdict},
        local_delivery::mac_of_word,
        vlan,
    },
};
use abi::{
    BACKEND_EXTERNAL, Be32, Ip6, NODE_SELF, Node, Reason, TailCallState, Uplink, VipKey, Vlan, is_entry_node_addr,
    programs,
};
use aya_ebpf::{
    bindings::{
        BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS,
        bpf_fib_lookup as FibLookup,
        xdp_action::{XDP_PASS, XDP_TX},
    },
    helpers::bpf_fib_lookup,
    macros::xdp,
    programs::XdpContext,
};
use packet::{
    FlowHash, Kind, L3, Outer, Skip, Target, Transport, clamp_mss,
    ipv6::{
        self, Digest, Error, FIRST_HALF, IPV6, Ipv6, SECOND_HALF,
        icmp::{Icmp, is_port_unreachable},
        put_dsr_half,
    },
    set_macs,
};

/// Reads the transport header behind an IPv6 header, also of a first fragment. Returns the header with the
/// transport's offset.
#[inline(always)]
pub fn parse_transport(header: &Ipv6, frame: &Frame<'_>) -> Result<(Ipv6, Transport), Skip> {
    launder_offset(header.parse_first_transport(frame, L3)?)
}

#[xdp(frags)]
pub fn xdp_v6(ctx: XdpContext) -> u32 {
    verdict(try_xdp_v6(&ctx))
}

/// Handles a frame from a client, which may be for a service.
#[inline(always)]
fn try_xdp_v6(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let Some(uplink) = uplink_v6() else { return Ok(XDP_PASS) };
    let Ok(header) = Ipv6::parse(&frame, L3) else { return Err(Reason::Truncated) };
    let Some(dialled) = external_addrs::ipv4_key(uplink, header.dst) else { return Ok(XDP_PASS) };
    let (ip, l4) = match header.parse_transport(&frame, L3).and_then(launder_offset) {
        Ok(found) => found,
        Err(Skip::Transport) if header.proto == Ipv6::PROTO_ICMP => {
            return Ok(tail_call(&frame, programs::V6_ICMP).unwrap_or(XDP_PASS));
        }
        Err(Skip::Fragment) => return Ok(tail_call(&frame, programs::V6_FRAGMENT).unwrap_or(XDP_PASS)),
        Err(skip) => return pass(skip),
    };
    load_balance(&mut frame, &ip, &l4, dialled, uplink, |_| {})
}

/// Sends the packet to the selected backend and counts it, or tail-calls the program that rejects it.
#[inline(always)]
pub fn load_balance(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    l4: &Transport,
    dialled: Be32,
    uplink: &Uplink,
    on_selected: impl Fn(u32),
) -> Result<u32, Reason> {
    let key = VipKey { addr: dialled, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&key) else {
        return Ok(if is_snat_port(l4.dst_port) {
            tail_call(frame, programs::V6_SNAT_REPLY).unwrap_or(XDP_PASS)
        } else {
            XDP_PASS
        });
    };
    events::set_packet_v6(ip.src, ip.dst, l4);
    policy::check_client_v6(&vip, ip.src, uplink.ipv6_prefix)?;
    let digest = Digest::of(ip.src, uplink.seed);
    let mut state = TailCallState {
        dialled,
        client_port: l4.src_port,
        dialled_port: l4.dst_port,
        proto: l4.proto,
        flags: l4.flags,
        digest: digest.word(),
        ..TailCallState::default()
    };
    let cache_key = digest.cache_key(l4.src_port, vip.frontend);
    if host_sockets::owns_v6(frame.ctx(), &vip, ip, l4, cache_key) {
        return Ok(XDP_PASS);
    }
    let slot = || ipv6::flow_hash(ip.src, l4.src_port, dialled, l4.dst_port).slot();
    let client = policy::Client { key: ipv6::client_surrogate(ip.src), address: ip.src };
    let cache = CacheHandle::of(Digest::cache_hash(cache_key), cache_key);
    let Some(choice) = policy::select_v6(&vip, &key, client, cache, slot, l4) else { return Ok(XDP_PASS) };
    if choice.error == Reason::SourceDenied as u32 + 1 {
        return Err(Reason::SourceDenied);
    }
    if choice.error != 0 {
        state.reject_reason = choice.error;
        return tail_call_with(frame, programs::V6_DELIVER, &state);
    }
    let backend = BACKENDS.get(choice.id).ok_or(Reason::RingCorrupt)?;
    if backend_cache::is_gone(backend) {
        return reject(frame, &mut state, Reason::BackendDown);
    }
    if ip.hop_limit <= 1 {
        return reject(frame, &mut state, Reason::TtlExpired);
    }
    on_selected(choice.id);
    let port = backend.port_for(l4.dst_port);
    if backend.node == NODE_SELF {
        (state.target, state.target_port) = (backend.addr, port);
        choice.store(&mut state);
        if choice.port.is_zero() || l4.changes_state() {
            return tail_call_with(frame, programs::V6_ADMIT, &state);
        }
        state.source_port = choice.port;
        return tail_call_with(frame, programs::V6_DELIVER, &state);
    }
    if backend.flags & BACKEND_EXTERNAL != 0 {
        (state.client, state.target, state.target_port) = (client_key_v6(digest), backend.addr, port);
        choice.store(&mut state);
        return tail_call_with(frame, programs::SNAT, &state);
    }
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    let len_max = mtu::inner(node.mtu(uplink));
    if ip.total_len > len_max {
        state.mtu = len_max;
        return reject(frame, &mut state, Reason::TooBig);
    }
    let target = Target { addr: backend.addr, port, proto: l4.proto };
    let is_inside = ip.dst.has_same_prefix(uplink.ipv6_prefix);
    if !is_inside {
        ipv6::dnat(frame, L3, ip, l4, uplink.ipv6_prefix.map_ipv4(dialled), [l4.src_port, l4.dst_port])
            .ok_or(Reason::Truncated)?;
    }
    let direct = policy::is_dsr(&vip);
    let kind = if direct && is_inside { Kind::ForwardDsr } else { Kind::Forward };
    let action = send_to_node_v6(frame, ip, uplink, node, choice.hash, kind, target)?;
    if direct && !is_inside {
        // The backend's node can derive virtual addresses from their mapped form, but not this one.
        put_dsr_half(frame, ip.dst, if choice.opens { FIRST_HALF } else { SECOND_HALF })
            .ok_or(Reason::AdjustRoomFailed)?;
    }
    metrics::backend(choice.id, ip.total_len as u16, choice.opens);
    Ok(action)
}

#[inline(always)]
fn pass(skip: Skip) -> Result<u32, Reason> {
    match skip {
        Skip::Truncated => Err(Reason::Truncated),
        Skip::Options => Err(Reason::Ipv6Extensions),
        _ => Ok(XDP_PASS),
    }
}

/// Tail-calls the program that sends a reset or an ICMP error.
#[inline(always)]
fn reject(frame: &Frame<'_>, state: &mut TailCallState, reason: Reason) -> Result<u32, Reason> {
    state.reject_reason = reason as u32 + 1;
    tail_call_with(frame, programs::V6_DELIVER, state)
}

#[inline(always)]
pub fn send_to_node_v6(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    uplink: &Uplink,
    node: &Node,
    hash: FlowHash,
    kind: Kind,
    target: Target,
) -> Result<u32, Reason> {
    if node.dmac == [0; 6] {
        metrics::unresolved(node.addr);
        return Err(Reason::NodeUnresolved);
    }
    ipv6::decrement_hop_limit(frame, L3, ip).ok_or(Reason::Truncated)?;
    let outer = Outer {
        src_mac: uplink.mac,
        dst_mac: node.dmac,
        src: uplink.addr,
        dst: node.addr,
        src_port: hash.tunnel_port(),
        inner_len: ip.total_len as u16,
        kind,
        target,
    };
    encapsulate(frame, &outer)
}

/// Handles IPv6 packets that another node sent through a tunnel. The tunnel's metadata is in the tail call state.
#[xdp(frags)]
pub fn xdp_v6_tunnel(ctx: XdpContext) -> u32 {
    verdict(try_xdp_v6_tunnel(&ctx))
}

#[inline(always)]
fn try_xdp_v6_tunnel(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let state = tail_call_state()?;
    let uplink = uplink_v6().ok_or(Reason::TunnelMalformed)?;
    let ip = Ipv6::parse(&frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    if ip.hop_limit <= 1 {
        return Err(Reason::TtlExpired);
    }
    match state.kind {
        kind if kind == Kind::Forward as u32 || kind == Kind::ForwardDsr as u32 => {
            on_forward(&mut frame, &ip, uplink, state)
        }
        kind if kind == Kind::Reply as u32 => on_reply(&mut frame, &ip, uplink),
        _ => on_plain(&mut frame, &ip, uplink, state),
    }
}

/// Delivers a packet to the backend that the entry node chose.
#[inline(always)]
fn on_forward(frame: &mut Frame<'_>, ip: &Ipv6, uplink: &Uplink, state: &mut TailCallState) -> Result<u32, Reason> {
    let (whole, l4) = match parse_transport(ip, frame) {
        Ok(found) => found,
        // An ICMP error or a later fragment.
        Err(Skip::Transport | Skip::Fragment) => return tail_call(frame, programs::V6_TUNNEL_ICMP_FRAG),
        Err(_) => return Err(Reason::TunnelMalformed),
    };
    if l4.proto != state.proto || !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        return Err(Reason::TunnelMalformed);
    }
    events::set_packet_v6(ip.src, ip.dst, &l4);
    (state.client_port, state.dialled_port, state.flags) = (l4.src_port, l4.dst_port, l4.flags);
    state.dialled = ip.dst.embedded_ipv4();
    // `xdp_uplink` has stored which half of the entry node's external address the frame carries.
    if state.direct != 0 && is_entry_node_addr(state.dialled, state.entry) {
        external_addrs::learn(frame, state.dialled, state.direct as u8);
    } else {
        state.direct = (state.kind == Kind::ForwardDsr as u32) as u32;
    }
    // This node dialled another node, which selected a backend here: a DSR reply to its own address would never leave
    // it.
    if state.direct != 0
        && (uplink.flags & abi::UPLINK_NO_DSR != 0 || external_addrs::ipv4_key(uplink, ip.src).is_some())
    {
        state.direct = 0;
    }
    // Neither would a reply of the node's own stack, which therefore sees the dialled address as its client.
    let is_own = ip.src == uplink.external_ipv6 && state.target == uplink.addr;
    if is_own {
        ipv6::snat(frame, L3, &whole, &l4, ip.dst).ok_or(Reason::Truncated)?;
    }
    state.digest = Digest::of(if is_own { ip.dst } else { ip.src }, uplink.seed).word();
    tail_call(frame, programs::V6_ADMIT)
}

/// Forwards a reply to its client. Only the last hop is missing, and this node's external address if the client dialled
/// one.
#[inline(always)]
fn on_reply(frame: &mut Frame<'_>, ip: &Ipv6, uplink: &Uplink) -> Result<u32, Reason> {
    let src = external_addrs::to_external(uplink, ip.src);
    if src != ip.src {
        match parse_transport(ip, frame) {
            Ok((whole, l4)) => ipv6::snat(frame, L3, &whole, &l4, src).ok_or(Reason::Truncated)?,
            Err(_) => return tail_call(frame, programs::V6_TUNNEL_ICMP_FRAG),
        }
    }
    if ip.proto == Ipv6::PROTO_ICMP
        && let Icmp::Error(quoted) = Icmp::parse(frame, L3, ip)
        && is_port_unreachable(frame, L3)
    {
        on_port_unreachable_v6(&quoted, uplink);
    }
    if ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        return deliver_in_overlay(frame, ip, uplink);
    }
    ipv6::decrement_hop_limit(frame, L3, ip).ok_or(Reason::Truncated)?;
    send_routed(frame, ip, src, uplink)
}

/// Sends a packet to a client by this node's routes and neighbours.
#[inline(always)]
pub fn send_routed(frame: &mut Frame<'_>, ip: &Ipv6, src: Ip6, uplink: &Uplink) -> Result<u32, Reason> {
    // SAFETY: plain integers and unions of them: all zeroes is valid.
    let mut fib: FibLookup = unsafe { core::mem::zeroed() };
    fib.family = AF_INET6;
    fib.l4_protocol = ip.proto;
    fib.ifindex = uplink.ifindex; // as in `forward::next_hop`
    fib.__bindgen_anon_3.ipv6_src = to_words(src);
    fib.__bindgen_anon_4.ipv6_dst = to_words(ip.dst);
    // SAFETY: both pointers are valid for the call, the size is the structure's.
    let found =
        unsafe { bpf_fib_lookup(frame.ctx().ctx.cast(), &raw mut fib, core::mem::size_of::<FibLookup>() as i32, 0) };
    match found as u32 {
        BPF_FIB_LKUP_RET_SUCCESS => {}
        BPF_FIB_LKUP_RET_NO_NEIGH => {
            // SAFETY: the helper replaced the destination by the next hop's address.
            metrics::unresolved_v6(from_words(unsafe { fib.__bindgen_anon_4.ipv6_dst }));
            return Err(Reason::NeighbourUnresolved);
        }
        BPF_FIB_LKUP_RET_FWD_DISABLED => return Err(Reason::ForwardingDisabled),
        _ => return Err(Reason::NoRoute),
    }
    set_macs(frame, read_mac(&fib.dmac), read_mac(&fib.smac)).ok_or(Reason::Truncated)?;
    let Vlan { uplink: out, tag } = vlan::vlan_of(fib.ifindex);
    if tag != 0 {
        vlan::push_tag(frame, tag)?;
    }
    Ok(if out == uplink.ifindex { XDP_TX } else { redirect(out) })
}

/// Handles a packet from another node's allocation. A datagram to the node's overlay address whose receiver would reply
/// from the node's other address is treated as one to a service with that single instance, as in
/// `tc::service::to_wildcard_socket`.
#[inline(always)]
fn on_plain(frame: &mut Frame<'_>, ip: &Ipv6, uplink: &Uplink, state: &mut TailCallState) -> Result<u32, Reason> {
    if ip.dst == uplink.ipv6_prefix.map_ipv4(uplink.overlay_addr)
        && let Ok((whole, l4)) = ip.parse_transport(frame, L3).and_then(launder_offset)
        && !l4.is_tcp()
        && host_sockets::is_wildcard_bound_v6(frame.ctx(), &whole, &l4)
    {
        (state.client_port, state.dialled_port, state.proto) = (l4.src_port, l4.dst_port, l4.proto);
        (state.dialled, state.target, state.target_port) = (uplink.overlay_addr, uplink.addr, l4.dst_port);
        (state.digest, state.direct) = (Digest::of(ip.src, uplink.seed).word(), 0);
        return tail_call(frame, programs::V6_ADMIT);
    }
    deliver_in_overlay(frame, ip, uplink)
}

/// Delivers a packet to an allocation here, or to this node itself.
#[inline(always)]
fn deliver_in_overlay(frame: &mut Frame<'_>, ip: &Ipv6, uplink: &Uplink) -> Result<u32, Reason> {
    if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        return Err(Reason::NotOurEndpoint);
    }
    let to = ip.dst.embedded_ipv4();
    if let Some(endpoint) = endpoint(to) {
        ipv6::decrement_hop_limit(frame, L3, ip).ok_or(Reason::Truncated)?;
        set_macs(frame, endpoint.mac, endpoint.host_mac).ok_or(Reason::Truncated)?;
        return Ok(redirect(endpoint.ifindex));
    }
    if to == uplink.overlay_addr || to == uplink.addr {
        set_macs(frame, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
        metrics::reason(Reason::TunnelToHost);
        return Ok(XDP_PASS);
    }
    Err(Reason::NotOurEndpoint)
}

/// As `xdp_admit`, for IPv6: inserts the packet's flow into the flow table, unless it is there.
#[xdp(frags)]
pub fn xdp_v6_admit(ctx: XdpContext) -> u32 {
    verdict(try_xdp_v6_admit(&ctx))
}

#[inline(always)]
fn try_xdp_v6_admit(ctx: &XdpContext) -> Result<u32, Reason> {
    let state = tail_call_state()?;
    let client = Digest::from_word(state.digest);
    let next = find_or_admit(state, client, [programs::V6_ADMIT, programs::V6_DELIVER])?;
    tail_call(&Frame::new(ctx), next)
}

/// Delivers admitted packets, and rejects those that cannot be forwarded.
#[xdp(frags)]
pub fn xdp_v6_deliver(ctx: XdpContext) -> u32 {
    verdict(try_xdp_v6_deliver(&ctx))
}

#[inline(always)]
fn try_xdp_v6_deliver(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let state = tail_call_state()?;
    let uplink = uplink_v6().ok_or(Reason::ProgramMissing)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let header = Ipv6::parse(&frame, L3).map_err(|_| Reason::Truncated)?;
    let (ip, l4) = parse_transport(&header, &frame).map_err(|_| Reason::Truncated)?;
    if state.reject_reason != 0 {
        return send_rejection(&mut frame, &ip, &l4, uplink, state);
    }
    let (to, from, ifindex) = if state.target == uplink.addr {
        (uplink.mac, uplink.mac, 0)
    } else if let Some(endpoint) = endpoint(state.target) {
        (endpoint.mac, endpoint.host_mac, endpoint.ifindex)
    } else {
        return send_reset(&mut frame, &ip, &l4, uplink, state, Reason::NotOurEndpoint);
    };
    if state.backend != abi::BACKEND_NONE {
        metrics::backend(state.backend, ip.total_len as u16, state.opens != 0);
        backend_cache::cache_port(state);
    }
    let dst = uplink.ipv6_prefix.map_ipv4(state.target);
    ipv6::dnat(&mut frame, L3, &ip, &l4, dst, [state.source_port, state.target_port]).ok_or(Reason::Truncated)?;
    ipv6::decrement_hop_limit(&mut frame, L3, &ip).ok_or(Reason::Truncated)?;
    set_macs(&mut frame, to, from).ok_or(Reason::Truncated)?;
    // A SYN with extension headers keeps its MSS.
    if l4.is_syn()
        && header.proto == Ipv6::PROTO_TCP
        && let Some(max) = mtu::lower_mss(state.entry, IPV6, uplink)
    {
        clamp_mss(&mut frame, L3 + IPV6, max).ok_or(Reason::Truncated)?;
    }
    Ok(if ifindex == 0 { XDP_PASS } else { redirect(ifindex) })
}

#[inline(always)]
fn send_rejection(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    l4: &Transport,
    uplink: &Uplink,
    state: &TailCallState,
) -> Result<u32, Reason> {
    let error = match state.reject_reason - 1 {
        r if r == Reason::TooBig as u32 => Some((Error::TooBig(state.mtu), Reason::IcmpTooBigSent)),
        r if r == Reason::TtlExpired as u32 => Some((Error::HopLimit, Reason::IcmpTtlExpiredSent)),
        r if r == Reason::NoBackend as u32 => {
            return send_reset(frame, ip, l4, uplink, state, Reason::NoBackend);
        }
        r if r == Reason::BackendDown as u32 => {
            return send_reset(frame, ip, l4, uplink, state, Reason::BackendDown);
        }
        _ => None,
    };
    let (error, counted) = error.ok_or(Reason::RingCorrupt)?;
    ipv6::put_ports_first(frame, L3, ip).ok_or(Reason::Truncated)?;
    frame.adjust_head(-(ipv6::ERROR_HEADROOM as i32)).ok_or(Reason::AdjustRoomFailed)?;
    ipv6::make_error(frame, ip, error).ok_or(Reason::AdjustRoomFailed)?;
    frame.truncate(ipv6::ERROR_LEN).ok_or(Reason::AdjustRoomFailed)?;
    metrics::reason(counted);
    vlan::transmit(frame)
}

/// Resets a connection without a backend. The reset takes the same path as replies.
#[inline(always)]
fn send_reset(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    l4: &Transport,
    uplink: &Uplink,
    state: &TailCallState,
    reason: Reason,
) -> Result<u32, Reason> {
    let dialled = VipKey { addr: state.dialled, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let counted = reject_flow(Be32::default(), &dialled, l4, reason)?;
    ipv6::reset(frame, L3, ip, l4).ok_or(Reason::Truncated)?;
    frame.truncate(ipv6::RESET_LEN).ok_or(Reason::AdjustRoomFailed)?;
    metrics::reset(counted, &dialled);
    if state.entry.is_zero() {
        return vlan::reflect(frame);
    }
    let outer = Outer {
        src_mac: uplink.mac,
        dst_mac: mac_of_word(state.neighbour),
        src: uplink.addr,
        dst: state.entry,
        src_port: ipv6::flow_hash(ip.src, l4.src_port, state.dialled, l4.dst_port).tunnel_port(),
        inner_len: (ipv6::RESET_LEN - packet::ETHERNET) as u16,
        kind: Kind::Reply,
        target: Target::default(),
    };
    encapsulate(frame, &outer)
}
