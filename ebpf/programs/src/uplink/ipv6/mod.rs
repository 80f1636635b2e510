//! IPv6 at the uplink. Each overlay IPv6 address is mapped from an IPv4 address (`abi::Ip6`), by
//! which services, nodes and allocations are found, so both families share one set of tables.
//! External clients are identified by a digest of their address.
//!
//! ```text
//! client ─ xdp_uplink ─ xdp_v6 ─── tunnel ─── xdp_uplink ─ xdp_v6_tunnel ─┐
//!                          └────────────── local ──────────────────── xdp_v6_admit ─ xdp_v6_deliver ─ veth
//! ```
//!
//! Inside the overlay, packets are addressed to mapped addresses only. For a packet to the node's
//! external address, the entry node sets its own mapped address as the destination, and reverses
//! that in replies. Neither needs any state. For DSR, the entry node also sends the original
//! destination (`packet::ipv6::put_dsr_half`), and the backend's node makes it the source of the
//! replies.

mod icmp_frag;
mod snat;

use crate::{
    shared::{
        admission::{NextPrograms, find_or_admit, reject_flow, tail_call_state},
        backend_cache::{self, CacheHandle, on_port_unreachable_v6},
        external_addrs, firewall, hairpin, host_sockets,
        ip::{AF_INET6, RouteQuery, from_words, launder_offset, to_words},
        lookup::{self, endpoint, uplink_v6},
        maps::{BACKENDS, NODES},
        mtu, policy,
        snat::{client_key_v6, is_snat_port},
        telemetry::{events, metrics},
    },
    uplink::{
        forward::{Peer, encapsulate, find_route, read_mac, send_out, vlan_of},
        frame::{Frame, PASS, entry_points, tail_call, tail_call_with},
        local_delivery::mac_of_word,
    },
};
use abi::{
    BACKEND_EXTERNAL, Be32, Ip6, NODE_SELF, Node, Reason, TailCallState, Uplink, VipKey, is_entry_node_addr, programs,
};
use aya_ebpf::bindings::{BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS};
use packet::{
    FlowHash, Kind, L3, Outer, Skip, Target, Transport, clamp_mss,
    ipv6::{
        self, Digest, Error, FIRST_HALF, IPV6, Ipv6, SECOND_HALF,
        icmp::{Icmp, is_port_unreachable},
        put_dsr_half,
    },
    set_macs,
};

/// Reads the transport header behind an IPv6 header and its extension headers, also in a first
/// fragment. The IPv6 header that it returns has the transport's offset.
#[inline(always)]
pub fn parse_transport(header: &Ipv6, frame: &impl Frame) -> Result<(Ipv6, Transport), Skip> {
    launder_offset(header.parse_first_transport(frame, L3)?)
}

entry_points! {
    /// Handles an IPv6 frame from a client, which may be for a service.
    xdp_v6, tc_in_v6 => try_v6
}

#[inline(always)]
fn try_v6(frame: &mut impl Frame) -> Result<u32, Reason> {
    let Some(uplink) = uplink_v6() else { return Ok(PASS) };
    let Ok(header) = Ipv6::parse(frame, L3) else { return Err(Reason::Truncated) };
    let Some(original_dst) = external_addrs::ipv4_key(uplink, header.dst) else { return Ok(PASS) };
    let (ip, l4) = match header.parse_transport(frame, L3).and_then(launder_offset) {
        Ok(found) => found,
        Err(Skip::Transport) if header.proto == Ipv6::PROTO_ICMP => {
            return Ok(tail_call(frame, programs::V6_ICMP).unwrap_or(PASS));
        }
        Err(Skip::Fragment) => return Ok(tail_call(frame, programs::V6_FRAGMENT).unwrap_or(PASS)),
        Err(skip) => return pass(skip),
    };
    load_balance(frame, &ip, &l4, original_dst, uplink, |_| {})
}

/// Selects the packet's backend and sends the packet there, or tail-calls the program that rejects
/// it. `on_selected` gets the backend's id.
#[inline(always)]
pub fn load_balance(
    frame: &mut impl Frame,
    ip: &Ipv6,
    l4: &Transport,
    original_dst: Be32,
    uplink: &Uplink,
    on_selected: impl Fn(u32),
) -> Result<u32, Reason> {
    // Find the frontend. A packet for no service may still be the reply of an external backend.
    let key = VipKey { addr: original_dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&key) else {
        return Ok(if is_snat_port(l4.dst_port) {
            tail_call(frame, programs::V6_SNAT_REPLY).unwrap_or(PASS)
        } else {
            PASS
        });
    };
    events::set_packet_v6(ip.src, ip.dst, l4);
    policy::check_client_v6(&vip, ip.src, uplink.ipv6_prefix)?;

    // Every program that may follow needs this much of the flow.
    let digest = Digest::of(ip.src, uplink.seed);
    let mut state = TailCallState {
        original_dst,
        client_port: l4.src_port,
        original_dst_port: l4.dst_port,
        proto: l4.proto,
        flags: l4.flags,
        digest: digest.word(),
        ..TailCallState::default()
    };
    let cache_key = digest.cache_key(l4.src_port, vip.frontend);
    // Connections that are older than the service stay with the node's own stack.
    if host_sockets::owns_v6(frame.ctx(), &vip, ip, l4, cache_key) {
        return Ok(PASS);
    }

    // Select a backend, and reject the packet if it cannot go there.
    let slot = || ipv6::flow_hash(ip.src, l4.src_port, original_dst, l4.dst_port).slot();
    let client = policy::Client { key: ipv6::client_surrogate(ip.src), address: ip.src };
    let cache = CacheHandle::of(Digest::cache_hash(cache_key), cache_key);
    let passes_firewall = || firewall::admits_v6(&vip, &key, ip.src, uplink.ipv6_prefix);
    let Some(choice) = policy::select_v6(&vip, &key, client, cache, slot, l4, passes_firewall) else { return Ok(PASS) };
    if choice.error == Reason::SourceDenied.code() {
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

    // A local backend: the flow table is skipped if the cache has the source port and the packet
    // changes no state.
    if backend.node == NODE_SELF {
        state.target = backend.addr;
        state.target_port = port;
        choice.store(&mut state);
        if choice.port.is_zero() || l4.changes_state() {
            return tail_call_with(frame, programs::V6_ADMIT, &state);
        }
        state.source_port = choice.port;
        return tail_call_with(frame, programs::V6_DELIVER, &state);
    }

    // An external backend: the flow needs a SNAT port.
    if backend.flags & BACKEND_EXTERNAL != 0 {
        state.client = client_key_v6(digest);
        state.target = backend.addr;
        state.target_port = port;
        choice.store(&mut state);
        return tail_call_with(frame, programs::SNAT, &state);
    }

    // A backend on another node: the packet goes through the tunnel, addressed to a mapped address.
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    let len_max = mtu::inner(node.mtu(uplink));
    if frame.exceeds(ip.total_len, len_max) {
        state.mtu = len_max;
        return reject(frame, &mut state, Reason::TooBig);
    }
    let target = Target { addr: backend.addr, port, proto: l4.proto };
    let is_dst_mapped = ip.dst.has_same_prefix(uplink.ipv6_prefix);
    if !is_dst_mapped {
        ipv6::dnat(frame, L3, ip, l4, uplink.ipv6_prefix.map_ipv4(original_dst), [l4.src_port, l4.dst_port])
            .ok_or(Reason::Truncated)?;
        frame.repair_checksum_v6(ip.transport_offset(), l4.proto)?;
    }
    let is_dsr = policy::is_dsr(&vip) && frame.allows_dsr(uplink);
    let kind = if is_dsr && is_dst_mapped { Kind::ForwardDsr } else { Kind::Forward };
    let action = send_to_node_v6(frame, ip, uplink, node, choice.hash, kind, target)?;
    if is_dsr && !is_dst_mapped {
        // The backend's node can derive a VIP from its mapped form, but not this node's external
        // address. A frame has room for half of it.
        put_dsr_half(frame, ip.dst, if choice.is_new_flow { FIRST_HALF } else { SECOND_HALF })
            .ok_or(Reason::AdjustRoomFailed)?;
    }
    metrics::backend(choice.id, ip.total_len as u16, choice.is_new_flow);
    Ok(action)
}

/// The verdict on a packet whose transport header was not found. It goes to the stack in each case,
/// and an `Err` also counts it.
#[inline(always)]
fn pass(skip: Skip) -> Result<u32, Reason> {
    match skip {
        Skip::Truncated => Err(Reason::Truncated),
        Skip::Options => Err(Reason::Ipv6Extensions),
        _ => Ok(PASS),
    }
}

/// Tail-calls the program that sends a reset or an ICMP error.
#[inline(always)]
fn reject(frame: &impl Frame, state: &mut TailCallState, reason: Reason) -> Result<u32, Reason> {
    state.reject_reason = reason.code();
    tail_call_with(frame, programs::V6_DELIVER, state)
}

/// Encapsulates an IPv6 packet that fits the tunnel, and sends it to the backend's node.
#[inline(always)]
pub fn send_to_node_v6(
    frame: &mut impl Frame,
    ip: &Ipv6,
    uplink: &Uplink,
    node: &Node,
    hash: FlowHash,
    kind: Kind,
    target: Target,
) -> Result<u32, Reason> {
    // The node's next hop is not resolved yet. The packet is dropped, and its sender will
    // retransmit it.
    if node.dmac == [0; 6] {
        metrics::unresolved(node.addr);
        return Err(Reason::NodeUnresolved);
    }
    frame.decrement_hop_limit(ip)?;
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

entry_points! {
    /// Handles IPv6 packets that another node sent through a tunnel. The tunnel's metadata is in the
    /// tail call state.
    xdp_v6_tunnel, tc_in_v6_tunnel => try_v6_tunnel
}

#[inline(always)]
fn try_v6_tunnel(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = tail_call_state()?;
    let uplink = uplink_v6().ok_or(Reason::TunnelMalformed)?;
    let ip = Ipv6::parse(frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    if ip.hop_limit <= 1 {
        return Err(Reason::TtlExpired);
    }
    match state.kind {
        kind if kind == Kind::Forward as u32 || kind == Kind::ForwardDsr as u32 => {
            on_forward(frame, &ip, uplink, state)
        }
        kind if kind == Kind::Reply as u32 => on_reply(frame, &ip, uplink),
        _ => on_plain(frame, &ip, uplink, state),
    }
}

/// Prepares the admission of a client's packet for the local backend that the entry node chose.
#[inline(always)]
fn on_forward(frame: &mut impl Frame, ip: &Ipv6, uplink: &Uplink, state: &mut TailCallState) -> Result<u32, Reason> {
    let (with_offset, l4) = match parse_transport(ip, frame) {
        Ok(found) => found,
        // The packet is an ICMP error or a later fragment.
        Err(Skip::Transport | Skip::Fragment) => return tail_call(frame, programs::V6_TUNNEL_ICMP_FRAG),
        Err(_) => return Err(Reason::TunnelMalformed),
    };
    if l4.proto != state.proto || !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        return Err(Reason::TunnelMalformed);
    }
    events::set_packet_v6(ip.src, ip.dst, &l4);
    state.client_port = l4.src_port;
    state.original_dst_port = l4.dst_port;
    state.flags = l4.flags;
    state.original_dst = ip.dst.embedded_ipv4();

    // Decide whether replies use DSR. So far, `state.dsr` says which half of the entry node's
    // external address the frame carries, if any.
    if state.dsr != 0 && is_entry_node_addr(state.original_dst, state.entry) {
        external_addrs::learn(frame, state.original_dst, state.dsr as u8);
    } else {
        state.dsr = (state.kind == Kind::ForwardDsr as u32) as u32;
    }
    // The client may be this node itself, whose connection to another node was balanced back here.
    // A DSR reply to its own address would never leave it.
    if state.dsr != 0 && (uplink.flags & abi::UPLINK_NO_DSR != 0 || external_addrs::ipv4_key(uplink, ip.src).is_some())
    {
        state.dsr = 0;
    }

    let is_hairpin = hairpin::hides_source_v6([ip.src, ip.dst], state.target, uplink);
    if is_hairpin {
        state.dsr = 0;
        ipv6::snat(frame, L3, &with_offset, &l4, ip.dst).ok_or(Reason::Truncated)?;
    }
    state.digest = Digest::of(if is_hairpin { ip.dst } else { ip.src }, uplink.seed).word();
    tail_call(frame, programs::V6_ADMIT)
}

/// Forwards a tunnelled reply to its client. The backend's node has translated it, but could not
/// restore an external address of this node as its source.
#[inline(always)]
fn on_reply(frame: &mut impl Frame, ip: &Ipv6, uplink: &Uplink) -> Result<u32, Reason> {
    let src = external_addrs::to_external(uplink, ip.src);
    if src != ip.src {
        match parse_transport(ip, frame) {
            Ok((with_offset, l4)) => {
                ipv6::snat(frame, L3, &with_offset, &l4, src).ok_or(Reason::Truncated)?;
                frame.repair_checksum_v6(with_offset.transport_offset(), l4.proto)?;
            }
            // The packet is an ICMP error or a later fragment.
            Err(_) => return tail_call(frame, programs::V6_TUNNEL_ICMP_FRAG),
        }
    }
    // "Port unreachable" means that the backend has stopped, so its UDP flow must select another.
    if ip.proto == Ipv6::PROTO_ICMP
        && let Icmp::Error(quoted) = Icmp::parse(frame, L3, ip)
        && is_port_unreachable(frame, L3)
    {
        on_port_unreachable_v6(&quoted, uplink);
    }
    if ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        return deliver_in_overlay(frame, ip, uplink);
    }
    frame.decrement_hop_limit(ip)?;
    send_routed(frame, ip, src, uplink, Peer::Client)
}

/// Sends a packet to its destination by this node's routes and neighbours. `src` is the source
/// address for the route lookup.
#[inline(always)]
pub fn send_routed(frame: &mut impl Frame, ip: &Ipv6, src: Ip6, uplink: &Uplink, peer: Peer) -> Result<u32, Reason> {
    if let Some(action) = frame.send_by_port_interface(src, ip.dst, uplink) {
        return Ok(action);
    }

    // Ask the kernel's forwarding table (FIB), as `forward::route` does. IPv6 results are not
    // cached.
    let RouteQuery(fib) = &mut RouteQuery::empty();
    fib.family = AF_INET6;
    fib.l4_protocol = ip.proto;
    fib.ifindex = uplink.ifindex;
    fib.__bindgen_anon_3.ipv6_src = to_words(src);
    fib.__bindgen_anon_4.ipv6_dst = to_words(ip.dst);
    match find_route(frame, fib, ip.dst, uplink, peer) {
        BPF_FIB_LKUP_RET_SUCCESS => {}
        BPF_FIB_LKUP_RET_NO_NEIGH => {
            // SAFETY: the helper replaced the destination by the next hop's address.
            metrics::unresolved_v6(from_words(unsafe { fib.__bindgen_anon_4.ipv6_dst }));
            return frame.send_unresolved(fib.ifindex);
        }
        BPF_FIB_LKUP_RET_FWD_DISABLED => return Err(Reason::ForwardingDisabled),
        _ => return Err(Reason::NoRoute),
    }

    // Address the frame to the next hop, in that hop's VLAN if it has one.
    set_macs(frame, read_mac(&fib.dmac), read_mac(&fib.smac)).ok_or(Reason::Truncated)?;
    send_out(frame, uplink, vlan_of(fib.ifindex))
}

/// Handles a packet from another node's allocation, which no service has balanced.
#[inline(always)]
fn on_plain(frame: &mut impl Frame, ip: &Ipv6, uplink: &Uplink, state: &mut TailCallState) -> Result<u32, Reason> {
    // A socket at the wildcard address would answer a datagram to the node's overlay address from
    // the node's other address. Recording a flow, as for a service with that single instance, gets
    // the reply translated. `tc::service::to_wildcard_socket` does the same.
    if ip.dst == uplink.ipv6_prefix.map_ipv4(uplink.overlay_addr)
        && let Ok((with_offset, l4)) = ip.parse_transport(frame, L3).and_then(launder_offset)
        && !l4.is_tcp()
        && host_sockets::is_wildcard_bound_v6(frame.ctx(), &with_offset, &l4)
    {
        state.client_port = l4.src_port;
        state.original_dst_port = l4.dst_port;
        state.proto = l4.proto;
        let Uplink { overlay_addr, addr, .. } = *uplink;
        state.original_dst = overlay_addr;
        state.target = addr;
        state.target_port = l4.dst_port;
        state.digest = Digest::of(ip.src, uplink.seed).word();
        state.dsr = 0;
        return tail_call(frame, programs::V6_ADMIT);
    }
    deliver_in_overlay(frame, ip, uplink)
}

/// Delivers a packet to an allocation here, or to this node itself.
#[inline(always)]
fn deliver_in_overlay(frame: &mut impl Frame, ip: &Ipv6, uplink: &Uplink) -> Result<u32, Reason> {
    if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        return Err(Reason::NotOurEndpoint);
    }
    let dst = ip.dst.embedded_ipv4();
    if let Some(endpoint) = endpoint(dst) {
        frame.decrement_hop_limit(ip)?;
        set_macs(frame, endpoint.mac, endpoint.host_mac).ok_or(Reason::Truncated)?;
        return frame.send_to_veth(endpoint.ifindex);
    }
    if dst == uplink.overlay_addr || dst == uplink.addr {
        set_macs(frame, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
        metrics::reason(Reason::TunnelToHost);
        return Ok(frame.send_to_stack());
    }
    Err(Reason::NotOurEndpoint)
}

entry_points! {
    /// As `xdp_admit`, for IPv6: inserts the packet's flow into the flow table, unless it is there.
    xdp_v6_admit, tc_in_v6_admit => try_v6_admit
}

#[inline(always)]
fn try_v6_admit(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = tail_call_state()?;
    let client = Digest::from_word(state.digest);
    let next = find_or_admit(state, client, NextPrograms { retry: programs::V6_ADMIT, done: programs::V6_DELIVER })?;
    tail_call(frame, next)
}

entry_points! {
    /// Delivers admitted packets, and rejects those that cannot be forwarded.
    xdp_v6_deliver, tc_in_v6_deliver => try_v6_deliver
}

#[inline(always)]
fn try_v6_deliver(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = tail_call_state()?;
    let uplink = uplink_v6().ok_or(Reason::ProgramMissing)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let header = Ipv6::parse(frame, L3).map_err(|_| Reason::Truncated)?;
    let (ip, l4) = parse_transport(&header, frame).map_err(|_| Reason::Truncated)?;
    if state.reject_reason != 0 {
        return send_rejection(frame, &ip, &l4, uplink, state);
    }

    // Find the backend's link. Interface zero stands for the node's own stack.
    let (dst_mac, src_mac, ifindex) = if state.target == uplink.addr {
        (uplink.mac, uplink.mac, 0)
    } else if let Some(endpoint) = endpoint(state.target) {
        (endpoint.mac, endpoint.host_mac, endpoint.ifindex)
    } else {
        return send_reset(frame, &ip, &l4, uplink, state, Reason::NotOurEndpoint);
    };
    // The packet is counted by the node that selected its backend, so a tunnelled one has no id
    // here.
    if state.backend != abi::BACKEND_NONE {
        metrics::backend(state.backend, ip.total_len as u16, state.is_new_flow != 0);
        backend_cache::cache_port(state);
    }

    // Translate the packet for the backend.
    let dst = uplink.ipv6_prefix.map_ipv4(state.target);
    ipv6::dnat(frame, L3, &ip, &l4, dst, [state.source_port, state.target_port]).ok_or(Reason::Truncated)?;
    frame.decrement_hop_limit(&ip)?;
    // A client's frame is addressed to the interface that it came in by, which may not be the uplink.
    if ifindex != 0 || !state.entry.is_zero() {
        set_macs(frame, dst_mac, src_mac).ok_or(Reason::Truncated)?;
    }
    // The backend's segments must fit the tunnel to the entry node. A SYN with extension headers
    // keeps its MSS.
    if l4.is_syn()
        && header.proto == Ipv6::PROTO_TCP
        && let Some(max) = mtu::lower_mss(state.entry, IPV6, uplink)
    {
        clamp_mss(frame, L3 + IPV6, max).ok_or(Reason::Truncated)?;
    }
    frame.repair_checksum_v6(ip.transport_offset(), l4.proto)?;
    if ifindex == 0 { Ok(frame.send_to_stack()) } else { frame.send_to_veth(ifindex) }
}

/// Answers a packet with the ICMPv6 error or the reset that the tail call state asks for.
#[inline(always)]
fn send_rejection(
    frame: &mut impl Frame,
    ip: &Ipv6,
    l4: &Transport,
    uplink: &Uplink,
    state: &TailCallState,
) -> Result<u32, Reason> {
    let error = match state.reject_reason - 1 {
        number if number == Reason::TooBig as u32 => Some((Error::TooBig(state.mtu), Reason::IcmpTooBigSent)),
        number if number == Reason::TtlExpired as u32 => Some((Error::HopLimit, Reason::IcmpTtlExpiredSent)),
        number if number == Reason::NoBackend as u32 => {
            return send_reset(frame, ip, l4, uplink, state, Reason::NoBackend);
        }
        number if number == Reason::BackendDown as u32 => {
            return send_reset(frame, ip, l4, uplink, state, Reason::BackendDown);
        }
        _ => None,
    };

    // Turn the packet into the error. Its sender's kernel looks for the ports right behind the
    // quoted IPv6 header.
    let (error, counted) = error.ok_or(Reason::RingCorrupt)?;
    ipv6::put_ports_first(frame, L3, ip).ok_or(Reason::Truncated)?;
    frame.make_room_for_error(ipv6::ERROR_HEADROOM, ipv6::ERROR_LEN).ok_or(Reason::AdjustRoomFailed)?;
    ipv6::make_error(frame, ip, error).ok_or(Reason::AdjustRoomFailed)?;
    metrics::reason(counted);
    frame.send_back()
}

/// Resets a connection without a backend. The reset takes the same path as replies.
#[inline(always)]
fn send_reset(
    frame: &mut impl Frame,
    ip: &Ipv6,
    l4: &Transport,
    uplink: &Uplink,
    state: &TailCallState,
    reason: Reason,
) -> Result<u32, Reason> {
    let original_dst = VipKey { addr: state.original_dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let counted = reject_flow(Be32::default(), &original_dst, l4, reason)?;
    ipv6::reset(frame, L3, ip, l4).ok_or(Reason::Truncated)?;
    frame.repair_checksum_v6(IPV6, l4.proto)?;
    frame.truncate(ipv6::RESET_LEN).ok_or(Reason::AdjustRoomFailed)?;
    metrics::reset(counted, &original_dst);

    // Send it straight back if the packet came from the client, and through the tunnel if it came
    // from an entry node.
    if state.entry.is_zero() {
        return frame.reflect();
    }
    let outer = Outer {
        src_mac: uplink.mac,
        dst_mac: mac_of_word(state.neighbour),
        src: uplink.addr,
        dst: state.entry,
        src_port: ipv6::flow_hash(ip.src, l4.src_port, state.original_dst, l4.dst_port).tunnel_port(),
        inner_len: (ipv6::RESET_LEN - packet::ETHERNET) as u16,
        kind: Kind::Reply,
        target: Target::default(),
    };
    encapsulate(frame, &outer)
}
