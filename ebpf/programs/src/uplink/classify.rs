//! The program that sees every frame at the uplink. It balances packets for services, and
//! decapsulates and delivers tunnelled frames.
//!
//! ```text
//! fast_path ── classify ─┬─ on_client ── load_balance ─┬─ local backend ──> Delivery
//!                        │                             ├─ other node ─────> tunnel
//!                        │                             └─ external ───────> xdp_snat
//!                        ├─ on_tunnel ─┬─ on_forward: a client's packet ──> Delivery
//!                        │             ├─ on_reply: a backend's reply ────> the client
//!                        │             └─ on_plain: between allocations ──> veth
//!                        └─ VLAN, IPv6, options, fragments, ICMP ─────────> tail calls
//! ```

use crate::{
    shared::{
        backend_cache::{self, Choice},
        dns_leases, host_sockets,
        lookup::{self, endpoint, uplink},
        maps::{BACKENDS, NODES},
        mtu, snat,
        telemetry::{events, metrics},
        wireguard,
    },
    uplink::{
        fast_path,
        forward::{Peer, check_ttl, route, send_to_node},
        frame::{Frame, PASS, entry_points, tail_call, tail_call_with},
        local_delivery::{Delivery, SelectedBy, word_of_mac},
        native_routing,
    },
};
use abi::{
    Backend, Be32, NODE_SELF, PROTO_ICMP, PROTO_UDP, Reason, TailCallState, Uplink, VIP_CLUSTER_IP, VIP_ONLY_IPV6,
    VIP_POLICY, VipKey, programs,
};
use packet::{
    GENEVE_PORT, Inner, Ipv4, Kind, L3, Skip, Target, Transport, decrement_ttl, ether_type, ipv6::dsr_half_index,
    is_proof_request, make_probe_reply, parse_tunnel, set_macs,
};

entry_points! {
    /// The first program.
    xdp_uplink, tc_in_uplink => try_uplink
}

#[inline(always)]
pub fn try_uplink(frame: &mut impl Frame) -> Result<u32, Reason> {
    // With WireGuard, the fast path would send its frames unencrypted.
    if !wireguard::is_enabled()
        && let Some(action) = fast_path::forward(frame)
    {
        return action;
    }

    // The slow path starts here.
    events::clear_packet();
    // Hide the context from the compiler, so that it reloads everything. Values that it shared with
    // the fast path would have to be spilled there, at a cost for every packet.
    let frame = &mut frame.opaque();
    match classify(frame)? {
        Next::Done(action) => Ok(action),
        Next::Deliver(delivery) => delivery.deliver(frame),
    }
}

/// What remains to be done with a packet once it is classified and balanced.
pub enum Next {
    /// Nothing remains, and this is the action.
    Done(u32),
    /// The packet is for a local backend. Packets from clients and from other nodes both end here,
    /// so that the verifier explores the delivery only once.
    Deliver(Delivery),
}

/// Parses the headers, and hands the frame to the code for its kind. Rare kinds have their own
/// programs.
#[inline(always)]
fn classify(frame: &mut impl Frame) -> Result<Next, Reason> {
    match ether_type(frame) {
        Ok(()) => {}
        Err(Skip::Ipv6) => return Ok(Next::Done(tail_call(frame, programs::V6).unwrap_or(PASS))),
        Err(Skip::Vlan) => return Ok(tail_call_or_pass(frame, programs::VLAN)),
        Err(skip) => return pass(skip),
    }
    let ip = match Ipv4::parse(frame, L3) {
        Ok(ip) => ip,
        Err(Skip::Options) => return Ok(tail_call_or_pass(frame, unless_routed(frame, programs::OPTIONS))),
        Err(Skip::Fragment) => return Ok(tail_call_or_pass(frame, unless_routed(frame, programs::FRAGMENT))),
        Err(skip) => return pass(skip),
    };
    let l4 = match Transport::parse(frame, L3, &ip) {
        Ok(l4) => l4,
        Err(Skip::Transport) if ip.proto == PROTO_ICMP => {
            return Ok(tail_call_or_pass(frame, unless_routed(frame, programs::ICMP)));
        }
        Err(skip) => return pass(skip),
    };

    // Only UDP to this node's Geneve port can be a tunnelled frame.
    if l4.is_tcp() || l4.dst_port != GENEVE_PORT {
        return on_client(frame, ip, l4);
    }
    match uplink() {
        Some(uplink) if uplink.addr == ip.dst => on_tunnel(frame, &ip, uplink),
        _ => Ok(Next::Done(PASS)),
    }
}

/// The program to call for a rare kind of packet: `program`, unless the packet is natively routed
/// to an allocation and so is for no service.
#[inline(always)]
fn unless_routed(frame: &impl Frame, program: u32) -> u32 {
    if native_routing::is_routed(frame) { programs::ROUTED } else { program }
}

/// Tail-calls a program for a rare kind of packet. If it is not loaded, the frame goes to the
/// network stack.
#[inline(always)]
fn tail_call_or_pass(frame: &impl Frame, program: u32) -> Next {
    Next::Done(tail_call(frame, program).unwrap_or(PASS))
}

/// The verdict on a frame that could not be parsed. It goes to the stack in each case, and an `Err`
/// also counts it.
#[inline(always)]
fn pass(skip: Skip) -> Result<Next, Reason> {
    match skip {
        Skip::NotIpv4 | Skip::Ipv6 | Skip::Transport => Ok(Next::Done(PASS)),
        Skip::Vlan => Err(Reason::Vlan),
        Skip::Truncated => Err(Reason::Truncated),
        Skip::Options => Err(Reason::Ipv4Options),
        Skip::Fragment => Err(Reason::Fragment),
    }
}

/// Handles a packet from a client, which may be for a service.
#[inline(always)]
fn on_client(frame: &mut impl Frame, ip: Ipv4, l4: Transport) -> Result<Next, Reason> {
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&key) else {
        // The packet is for no service, but another program may want it.
        return Ok(if native_routing::is_routed(frame) {
            tail_call_or_pass(frame, programs::ROUTED)
        } else if is_proof_request(frame, &l4) {
            tail_call_or_pass(frame, programs::PROOF)
        } else if snat::is_snat_port(l4.dst_port) {
            tail_call_or_pass(frame, programs::SNAT_REPLY)
        } else if !l4.is_tcp() && dns_leases::is_listener(ip.dst, l4.dst_port) {
            tail_call_or_pass(frame, programs::DNS)
        } else {
            Next::Done(PASS)
        });
    };
    let Some(uplink) = uplink() else { return Ok(Next::Done(PASS)) };
    events::set_packet(ip.src, ip.dst, &l4);

    // Policies, VIPs and ports that the host listens on need checks for which this program has no
    // room.
    if vip.flags & (VIP_POLICY | VIP_ONLY_IPV6 | VIP_CLUSTER_IP) != 0 || host_sockets::may_own(&vip, &ip, &l4) {
        return tail_call(frame, programs::POLICY).map(Next::Done);
    }
    let choice = backend_cache::select(&vip, &ip, &l4, uplink);
    if choice.error == Reason::SourceDenied.code() {
        return tail_call(frame, programs::POLICY).map(Next::Done);
    }
    let is_dsr = false; // only a policy can ask for DSR
    load_balance(frame, ip, l4, uplink, choice, is_dsr)
}

/// Sends the packet to the selected backend, or tail-calls the program that rejects it.
#[inline(always)]
pub fn load_balance(
    frame: &mut impl Frame,
    ip: Ipv4,
    l4: Transport,
    uplink: &'static Uplink,
    choice: Choice,
    is_dsr: bool,
) -> Result<Next, Reason> {
    // Reject the packet if it cannot go to a backend. A denied client gets no answer at all.
    if choice.error == Reason::SourceDenied.code() {
        return Err(Reason::SourceDenied);
    }
    if choice.error != 0 {
        return reject(frame, programs::DELIVER, choice.error);
    }
    let backend = BACKENDS.get(choice.id).ok_or(Reason::RingCorrupt)?;
    if backend_cache::is_gone(backend) {
        return reject(frame, programs::DELIVER, Reason::BackendDown.code());
    }
    if ip.ttl <= 1 {
        return reject(frame, programs::ICMP_ERROR, Reason::TtlExpired.code());
    }

    // A local backend needs the flow table. An external one needs a SNAT port, and so does one that
    // has the client's own address.
    let target = Target { addr: backend.addr, port: backend.port_for(l4.dst_port), proto: l4.proto };
    if backend.node == NODE_SELF {
        return Ok(Next::Deliver(Delivery {
            ip,
            l4,
            target,
            uplink,
            entry: Be32::default(),
            neighbour: 0,
            is_dsr: false,
            selected_by: SelectedBy::ThisProgram(choice),
        }));
    }
    if snat::is_needed(backend, ip.src) {
        return to_external(frame, &ip, &l4, &choice, backend);
    }

    // The backend is on another node. The packet goes through the tunnel untranslated, and the
    // tunnel's headers name the backend.
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    let mtu = mtu::inner(node.mtu(uplink));
    if frame.exceeds(ip.total_len as u32, mtu) {
        let state = TailCallState { reject_reason: Reason::TooBig.code(), mtu, ..TailCallState::default() };
        return tail_call_with(frame, programs::ICMP_ERROR, &state).map(Next::Done);
    }
    let kind = if is_dsr && frame.allows_dsr(uplink) { Kind::ForwardDsr } else { Kind::Forward };
    let action = send_to_node(frame, &ip, uplink, node, choice.hash.tunnel_port(), target, kind)?;
    metrics::backend(choice.id, ip.total_len, choice.is_new_flow);
    Ok(Next::Done(action))
}

/// Tail-calls the SNAT program, for backends that see this node as their client.
#[inline(always)]
fn to_external(
    frame: &impl Frame,
    ip: &Ipv4,
    l4: &Transport,
    choice: &Choice,
    backend: &Backend,
) -> Result<Next, Reason> {
    let mut state = TailCallState {
        client: ip.src,
        original_dst: ip.dst,
        client_port: l4.src_port,
        original_dst_port: l4.dst_port,
        proto: l4.proto,
        flags: l4.flags,
        target: backend.addr,
        target_port: backend.port_for(l4.dst_port),
        ..TailCallState::default()
    };
    choice.store(&mut state);
    tail_call_with(frame, programs::SNAT, &state).map(Next::Done)
}

/// Tail-calls the program that sends a reset or an ICMP error. `reject_reason` is a
/// [`Reason::code`].
#[inline(always)]
fn reject(frame: &impl Frame, program: u32, reject_reason: u32) -> Result<Next, Reason> {
    tail_call_with(frame, program, &TailCallState { reject_reason, ..TailCallState::default() }).map(Next::Done)
}

/// Handles a UDP packet to the tunnel port, which may come from another node.
#[inline(always)]
fn on_tunnel(frame: &mut impl Frame, outer: &Ipv4, uplink: &'static Uplink) -> Result<Next, Reason> {
    frame.pull_inner_headers();
    // Other software may use such tunnels as well: their frames go to the network stack.
    let Ok(inner) = parse_tunnel(frame) else { return Ok(Next::Done(PASS)) };
    lookup::node(outer.src).ok_or(Reason::TunnelPeerUnknown)?;
    // Agents probe each other's tunnels. A probe carries no packet, so it is answered even if it
    // was not encrypted.
    if matches!(inner.kind, Kind::Probe) {
        make_probe_reply(frame).ok_or(Reason::Truncated)?;
        frame.repair_checksum(PROTO_UDP)?;
        return frame.send_back().map(Next::Done);
    }
    if wireguard::is_enabled() && !frame.was_decrypted() {
        return Err(Reason::TunnelUnencrypted);
    }

    // Decapsulate, after saving what is needed of the outer Ethernet header.
    let neighbour = word_of_mac(packet::Bytes::get::<6>(frame, 6).ok_or(Reason::Truncated)?);
    let half = dsr_half_index(frame);
    frame.pop_tunnel().ok_or(Reason::AdjustRoomFailed)?;
    match ether_type(frame) {
        Ok(()) => {}
        Err(Skip::Ipv6) => {
            let state = TailCallState { dsr: half as u32, ..tunnel_state(inner, outer.src, neighbour) };
            return tail_call_with(frame, programs::V6_TUNNEL, &state).map(Next::Done);
        }
        Err(_) => return Err(Reason::TunnelMalformed),
    }
    match inner.kind {
        Kind::Forward | Kind::ForwardDsr => on_forward(frame, inner, uplink, outer.src, neighbour),
        Kind::Reply => on_reply(frame, uplink).map(Next::Done),
        Kind::Plain | Kind::Probe => on_plain(frame, uplink).map(Next::Done),
    }
}

/// The tail call state for the inner frame, from the tunnel headers.
#[inline(always)]
fn tunnel_state(Inner { kind, target }: Inner, entry: Be32, neighbour: u64) -> TailCallState {
    let Target { addr, port, proto } = target;
    let kind = kind as u32;
    TailCallState { target: addr, target_port: port, proto, entry, neighbour, kind, ..TailCallState::default() }
}

/// Handles a client's packet for the local backend that the entry node chose.
#[inline(always)]
fn on_forward(
    frame: &mut impl Frame,
    Inner { kind, target }: Inner,
    uplink: &'static Uplink,
    entry: Be32,
    neighbour: u64,
) -> Result<Next, Reason> {
    let ip = match Ipv4::parse_first(frame, L3) {
        Ok(ip) if ip.proto != PROTO_ICMP => ip,
        // ICMP errors and later fragments have no ports, and so no flow to admit.
        Ok(_) | Err(Skip::Fragment) => {
            let Target { addr, port, proto } = target;
            let state =
                TailCallState { target: addr, target_port: port, proto, entry, neighbour, ..TailCallState::default() };
            return tail_call_with(frame, programs::TUNNEL_ICMP_FRAG, &state).map(Next::Done);
        }
        Err(_) => return Err(Reason::TunnelMalformed),
    };
    let l4 = Transport::parse(frame, L3, &ip).map_err(|_| Reason::TunnelMalformed)?;
    if l4.proto != target.proto {
        return Err(Reason::TunnelMalformed);
    }
    events::set_packet(ip.src, ip.dst, &l4);
    check_ttl(&ip)?;
    // The client may be this node itself. A DSR reply to its own address would never leave it.
    let is_dsr = matches!(kind, Kind::ForwardDsr) && ip.src != uplink.addr && uplink.flags & abi::UPLINK_NO_DSR == 0;
    Ok(Next::Deliver(Delivery { ip, l4, target, uplink, entry, neighbour, is_dsr, selected_by: SelectedBy::EntryNode }))
}

/// Forwards a tunnelled reply to its client. The backend's node has translated it, so this node
/// needs no state, only a route.
#[inline(always)]
fn on_reply(frame: &mut impl Frame, uplink: &Uplink) -> Result<u32, Reason> {
    let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    check_ttl(&ip)?;
    if ip.proto == PROTO_ICMP {
        return tail_call(frame, programs::REPLY_ICMP);
    }
    // The client is a process of this node, whose socket has waited for a service at zero.
    if ip.dst == uplink.overlay_addr {
        set_macs(frame, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
        return Ok(frame.send_to_stack());
    }
    decrement_ttl(frame, L3).ok_or(Reason::Truncated)?;
    route(frame, uplink, [ip.src, ip.dst], ip.proto, Peer::Client)
}

/// Delivers a packet from another node's allocation to an allocation here, or to this node itself.
#[inline(always)]
fn on_plain(frame: &mut impl Frame, uplink: &Uplink) -> Result<u32, Reason> {
    let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    check_ttl(&ip)?;
    if let Some(endpoint) = endpoint(ip.dst) {
        decrement_ttl(frame, L3).ok_or(Reason::Truncated)?;
        set_macs(frame, endpoint.mac, endpoint.host_mac).ok_or(Reason::Truncated)?;
        return frame.send_to_veth(endpoint.ifindex);
    }
    if ip.dst == uplink.overlay_addr || ip.dst == uplink.addr {
        set_macs(frame, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
        metrics::reason(Reason::TunnelToHost);
        return Ok(frame.send_to_stack());
    }
    Err(Reason::NotOurEndpoint)
}
