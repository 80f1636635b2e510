//! SNAT for external backends. They have no route back to clients, so flows to them come from a
//! port of this node, and replies to that port are translated back. Flows whose backend has the
//! client's own address are translated too.
//!
//! ```text
//! client ── xdp_uplink ── xdp_snat ── xdp_snat_forward ── backend
//! client ── xdp_snat_reply ── xdp_uplink ── backend
//! client's ICMP error ── xdp_icmp ── xdp_snat_icmp ── backend
//! ```

use crate::{
    shared::{
        admission::{NextPrograms, tail_call_state},
        flow_table,
        lookup::{fragment_key, uplink},
        maps::FRAGMENTS,
        snat::{existing_port, is_snat_port, select_port, snat_rewrite},
        telemetry::metrics,
    },
    uplink::{
        forward::{Peer, check_ttl, route},
        frame::{Frame, PASS, entry_points, tail_call, tail_call_with},
    },
};
use abi::{FlowKey, Fragment, Reason, TailCallState, Uplink, programs};
use aya_ebpf::bindings::BPF_ANY;
use packet::{
    Ipv4, L3, Rewrite, Target, Transport, has_more_fragments,
    icmp::{ErrorRewrite, Icmp, Quoted, rewrite_error},
    rewrite_addrs,
};

entry_points! {
    /// Selects the SNAT port of a flow of either address family. It tail-calls itself for each port
    /// that it tries.
    xdp_snat, tc_in_snat => try_snat
}

#[inline(always)]
fn try_snat(frame: &mut impl Frame) -> Result<u32, Reason> {
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    let state = tail_call_state()?;
    // Only IPv6 clients have a digest.
    let done = if state.digest == 0 { programs::SNAT_FORWARD } else { programs::V6_SNAT_FORWARD };
    let next = select_port(state, uplink, NextPrograms { retry: programs::SNAT, done })?;
    tail_call(frame, next)
}

entry_points! {
    /// Sends a packet to an external backend, from the port that [`xdp_snat`] has selected.
    xdp_snat_forward, tc_in_snat_forward => try_snat_forward
}

#[inline(always)]
fn try_snat_forward(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = tail_call_state()?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let ip = Ipv4::parse_first(frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    metrics::backend(state.backend, ip.total_len, state.is_new_flow != 0);
    frame.translate(&ip, &l4, &snat_rewrite(state, uplink))?;
    route(frame, uplink, [uplink.addr, state.target], ip.proto, Peer::Backend)
}

entry_points! {
    /// Handles packets to this node's SNAT ports: translates the replies of external backends for their
    /// clients.
    xdp_snat_reply, tc_in_snat_reply => try_snat_reply
}

#[inline(always)]
fn try_snat_reply(frame: &mut impl Frame) -> Result<u32, Reason> {
    let Some(uplink) = uplink() else { return Ok(PASS) };
    let ip = Ipv4::parse_first(frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    if ip.dst != uplink.addr {
        return Ok(PASS);
    }

    // Find the flow. A packet without one is for a socket of the node that uses the same port.
    let Some(flow) = flow_table::lookup_host_reply(key_of_reply(&ip, &l4), &l4)? else { return Ok(PASS) };
    check_ttl(&ip)?;
    // A SNAT flow has its real client in the place of the entry node.
    let client = flow.entry();
    // Later fragments have no ports, so remember what they need.
    if has_more_fragments(frame, L3) {
        let key = fragment_key(frame, &ip).ok_or(Reason::Truncated)?;
        let destination = Fragment { original_dst: flow.original_dst(), entry: client, ..Fragment::default() };
        let _ = FRAGMENTS.insert(key, destination, BPF_ANY as u64);
    }

    // Reverse the translation.
    let src_port = flow.original_dst_port();
    let dst_port = flow.original_src_port();
    let restored = Rewrite { src: flow.original_dst(), dst: client, src_port, dst_port };
    frame.translate(&ip, &l4, &restored)?;
    route(frame, uplink, [flow.original_dst(), client], ip.proto, Peer::Client)
}

/// Forwards a later fragment of a reply from an external backend, to where the first one went.
#[inline(always)]
pub fn on_later_reply_fragment(
    frame: &mut impl Frame,
    ip: &Ipv4,
    first: &Fragment,
    uplink: &Uplink,
) -> Result<u32, Reason> {
    if ip.dst != uplink.addr {
        return Err(Reason::Fragment);
    }
    check_ttl(ip)?;
    // The entry has the flow's original destination and its client.
    let addresses = [first.original_dst, first.entry];
    rewrite_addrs(frame, L3, ip, addresses[0], addresses[1]).ok_or(Reason::Truncated)?;
    route(frame, uplink, addresses, ip.proto, Peer::Client)
}

/// Forwards an ICMP error from a router on the way to an external backend to the client. The error
/// is rewritten to quote the packet as the client sent it.
#[inline(always)]
pub fn on_router_error(frame: &mut impl Frame, ip: &Ipv4, quoted: &Quoted, uplink: &Uplink) -> Result<u32, Reason> {
    let &Quoted { src, dst, src_port, dst_port, proto } = quoted;
    let key = FlowKey { client: src, backend: dst, client_port: src_port, backend_port: dst_port, proto, pad: [0; 3] };
    let Some(flow) = flow_table::lookup(&key)?.filter(|_| is_snat_port(src_port)) else { return Ok(PASS) };
    check_ttl(ip)?;
    // A SNAT flow has its real client in the place of the entry node.
    let client = flow.entry();
    let src_port = flow.original_src_port();
    let dst_port = flow.original_dst_port();
    let new_quote = Rewrite { src: client, dst: flow.original_dst(), src_port, dst_port };
    rewrite_error(frame, L3, ip, quoted, &ErrorRewrite { src: ip.src, dst: client, quoted: new_quote })
        .ok_or(Reason::Truncated)?;
    route(frame, uplink, [ip.src, client], ip.proto, Peer::Client)
}

/// Hands a client's ICMP error about the reply of an external backend to [`xdp_snat_icmp`].
#[inline(always)]
pub fn on_client_error(frame: &impl Frame, quoted: &Quoted, backend: &Target) -> Result<u32, Reason> {
    let state = TailCallState {
        client: quoted.dst,
        client_port: quoted.dst_port,
        original_dst: quoted.src,
        original_dst_port: quoted.src_port,
        proto: quoted.proto,
        target: backend.addr,
        target_port: backend.port,
        ..TailCallState::default()
    };
    tail_call_with(frame, programs::SNAT_ICMP, &state)
}

entry_points! {
    /// Forwards a client's ICMP error to an external backend. It tail-calls itself until it has found
    /// the flow's SNAT port, with the same attempts as `select_port`.
    xdp_snat_icmp, tc_in_snat_icmp => try_snat_icmp
}

#[inline(always)]
fn try_snat_icmp(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = tail_call_state()?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    let Some(port) = existing_port(state, uplink)? else { return tail_call(frame, programs::SNAT_ICMP) };
    // The previous program has parsed this header already, so this does not fail in practice.
    let ip = Ipv4::parse(frame, L3).map_err(|_| Reason::Truncated)?;
    let Ok(Icmp::Error(quoted)) = Icmp::parse(frame, L3, &ip) else { return Err(Reason::Truncated) };
    let new_quote = Rewrite { src: state.target, dst: uplink.addr, src_port: state.target_port, dst_port: port };
    // The error must come from this node's address: an external backend would not accept it from
    // the client's.
    let translated = ErrorRewrite { src: uplink.addr, dst: state.target, quoted: new_quote };
    rewrite_error(frame, L3, &ip, &quoted, &translated).ok_or(Reason::Truncated)?;
    route(frame, uplink, [uplink.addr, state.target], ip.proto, Peer::Backend)
}

/// The key of the flow that a reply from an external backend belongs to.
#[inline(always)]
fn key_of_reply(ip: &Ipv4, l4: &Transport) -> FlowKey {
    FlowKey {
        client: ip.dst,
        backend: ip.src,
        client_port: l4.dst_port,
        backend_port: l4.src_port,
        proto: l4.proto,
        pad: [0; 3],
    }
}
