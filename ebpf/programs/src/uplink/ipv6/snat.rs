//! SNAT for external IPv6 backends: flows to them come from the node's external IPv6 address.
//!
//! ```text
//! client ── xdp_v6 ── xdp_snat ── xdp_v6_snat_forward ── backend
//! client ── xdp_v6_snat_reply ── xdp_v6 ── backend, or a router's ICMP error
//! client's ICMP error ── xdp_v6_icmp ── xdp_v6_snat_icmp ── backend
//! ```
//!
//! The flow table holds only IPv4 addresses. There, the backend is represented by its surrogate
//! ([`abi::Ip6::surrogate`]) and the client by half of its digest; their real addresses are in
//! separate maps. Two clients collide only if they share that half, source port and service: one
//! pair in four billion.

use crate::{
    shared::{
        admission::tail_call_state,
        external_addrs,
        flow_table::{self, FlowEntry},
        lookup::uplink_v6,
        maps::FRAGMENTS,
        snat::{
            client_key_v6, client_v6, existing_port, external_backend, flow_key_v6, rewrite_addrs_v6, store_client_v6,
            translate_fragment_v6, translate_v6,
        },
    },
    uplink::{
        forward::Peer,
        frame::{Frame, PASS, entry_points, tail_call, tail_call_with},
        ipv6::{parse_transport, send_routed},
    },
};
use abi::{Be16, Be32, FlowKey, Fragment, FragmentKey, Ip6, Reason, TailCallState, Uplink, programs};
use aya_ebpf::bindings::BPF_ANY;
use packet::{
    L3, Skip, Target,
    ipv6::{
        self, Digest, Ipv6, Rewrite,
        icmp::{FragmentHeader, Icmp, Quoted, rewrite_error},
    },
};

entry_points! {
    /// Sends a packet to an external backend, from the port that `xdp_snat` has selected.
    xdp_v6_snat_forward, tc_in_v6_snat_forward => try_v6_snat_forward
}

#[inline(always)]
fn try_v6_snat_forward(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = tail_call_state()?;
    let uplink = uplink_v6().ok_or(Reason::ProgramMissing)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let header = Ipv6::parse(frame, L3).map_err(|_| Reason::Truncated)?;
    let (ip, l4) = parse_transport(&header, frame).map_err(|_| Reason::Truncated)?;
    let dst = translate_v6(frame, &ip, &l4, state, uplink)?;
    frame.repair_checksum_v6(ip.transport_offset(), l4.proto)?;
    send_routed(frame, &Ipv6 { dst, ..ip }, uplink.external_ipv6, uplink, Peer::Backend)
}

entry_points! {
    /// Handles packets to this node's SNAT ports.
    xdp_v6_snat_reply, tc_in_v6_snat_reply => try_v6_snat_reply
}

#[inline(always)]
fn try_v6_snat_reply(frame: &mut impl Frame) -> Result<u32, Reason> {
    let Some(uplink) = uplink_v6() else { return Ok(PASS) };
    let header = Ipv6::parse(frame, L3).map_err(|_| Reason::Truncated)?;
    if header.dst != uplink.external_ipv6 {
        return Ok(PASS);
    }
    let (ip, l4) = match parse_transport(&header, frame) {
        Ok(found) => found,
        Err(Skip::Transport) => return on_error(frame, &header, uplink),
        Err(_) => return Ok(PASS),
    };

    // Find the flow. A packet without one is for a socket of the node that uses the same port.
    let Some(key) = key_towards(ip.src, [l4.dst_port, l4.src_port], l4.proto, uplink) else { return Ok(PASS) };
    let Some(flow) = flow_table::lookup_host_reply(key, &l4)? else { return Ok(PASS) };
    let dst = client_v6(&key).ok_or(Reason::SnatClientUnknown)?;
    check_hop_limit(&ip)?;
    // Later fragments have no ports, so remember what they need.
    if let Some(fragment) = FragmentHeader::parse(frame, L3, &header) {
        let key = fragment.key(&header, uplink.seed);
        let destination = Fragment { original_dst: flow.original_dst(), entry: uplink.addr, ..Fragment::default() };
        let _ = FRAGMENTS.insert(key, destination, BPF_ANY as u64);
        store_client_v6(&key_of_fragment(&key), dst);
    }

    // Reverse the translation.
    let src = original_dst_address(&flow, uplink);
    let restored = Rewrite { src, dst, src_port: flow.original_dst_port(), dst_port: flow.original_src_port() };
    ipv6::rewrite(frame, L3, &ip, &l4, &restored).ok_or(Reason::Truncated)?;
    frame.discard_received_sum();
    frame.repair_checksum_v6(ip.transport_offset(), l4.proto)?;
    send_routed(frame, &Ipv6 { dst, ..ip }, src, uplink, Peer::Client)
}

/// As [`flow_key_v6`], by the backend's real address. `None` if that is not a backend's: another
/// address may have the same surrogate.
#[inline(always)]
fn key_towards(backend: Ip6, ports: [Be16; 2], proto: u8, uplink: &Uplink) -> Option<FlowKey> {
    let surrogate = backend.surrogate();
    (external_backend(surrogate) == Some(backend)).then(|| flow_key_v6(surrogate, ports, proto, uplink))
}

/// The flow's original destination, as the client knows it.
#[inline(always)]
fn original_dst_address(flow: &FlowEntry, uplink: &Uplink) -> Ip6 {
    external_addrs::to_external(uplink, uplink.ipv6_prefix.map_ipv4(flow.original_dst()))
}

#[inline(always)]
fn check_hop_limit(ip: &Ipv6) -> Result<(), Reason> {
    if ip.hop_limit > 1 { Ok(()) } else { Err(Reason::TtlExpired) }
}

/// An ICMPv6 error about a packet to an external backend: forwarded to the client, rewritten as if
/// about the packet that the client sent.
#[inline(always)]
fn on_error(frame: &mut impl Frame, ip: &Ipv6, uplink: &Uplink) -> Result<u32, Reason> {
    let Icmp::Error(quoted) = Icmp::parse(frame, L3, ip) else { return Ok(PASS) };
    let ports = [quoted.src_port, quoted.dst_port];
    let Some(key) = key_towards(quoted.dst, ports, quoted.proto, uplink) else { return Ok(PASS) };
    let Some(flow) = flow_table::lookup(&key)? else { return Ok(PASS) };
    let client = client_v6(&key).ok_or(Reason::SnatClientUnknown)?;
    check_hop_limit(ip)?;
    let src_port = flow.original_src_port();
    let dst_port = flow.original_dst_port();
    let new_quote =
        Quoted { src: client, dst: original_dst_address(&flow, uplink), src_port, dst_port, proto: quoted.proto };
    rewrite_error(frame, L3, ip, &quoted, [ip.src, client], &new_quote).ok_or(Reason::Truncated)?;
    frame.decrement_hop_limit(ip)?;
    send_routed(frame, &Ipv6 { dst: client, ..*ip }, ip.src, uplink, Peer::Client)
}

/// Hands a client's ICMPv6 error about a reply to [`xdp_v6_snat_icmp`]. It is the IPv6 counterpart
/// of `uplink::snat::on_client_error`.
#[inline(always)]
pub fn on_client_error(
    frame: &impl Frame,
    quoted: &Quoted,
    original_dst: Be32,
    backend: &Target,
    uplink: &Uplink,
) -> Result<u32, Reason> {
    let digest = Digest::of(quoted.dst, uplink.seed);
    let state = TailCallState {
        client: client_key_v6(digest),
        digest: digest.word(),
        client_port: quoted.dst_port,
        original_dst,
        original_dst_port: quoted.src_port,
        proto: quoted.proto,
        target: backend.addr,
        target_port: backend.port,
        ..TailCallState::default()
    };
    tail_call_with(frame, programs::V6_SNAT_ICMP, &state)
}

entry_points! {
    /// Forwards a client's ICMPv6 error to an external backend. It tail-calls itself until it has found
    /// the flow's SNAT port.
    xdp_v6_snat_icmp, tc_in_v6_snat_icmp => try_v6_snat_icmp
}

#[inline(always)]
fn try_v6_snat_icmp(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = tail_call_state()?;
    let uplink = uplink_v6().ok_or(Reason::ProgramMissing)?;
    let Some(port) = existing_port(state, uplink)? else { return tail_call(frame, programs::V6_SNAT_ICMP) };
    let src = uplink.external_ipv6;
    let dst = external_backend(state.target).ok_or(Reason::BackendDown)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let ip = Ipv6::parse(frame, L3).map_err(|_| Reason::Truncated)?;
    let Icmp::Error(quoted) = Icmp::parse(frame, L3, &ip) else { return Err(Reason::Truncated) };
    let new_quote = Quoted { src: dst, dst: src, src_port: state.target_port, dst_port: port, proto: quoted.proto };
    rewrite_error(frame, L3, &ip, &quoted, [src, dst], &new_quote).ok_or(Reason::Truncated)?;
    frame.decrement_hop_limit(&ip)?;
    send_routed(frame, &Ipv6 { dst, ..ip }, src, uplink, Peer::Backend)
}

/// Forwards a later fragment to the external backend that the first one went to.
#[inline(always)]
pub fn on_later_fragment(frame: &mut impl Frame, ip: &Ipv6, backend: Be32, uplink: &Uplink) -> Result<u32, Reason> {
    let dst = translate_fragment_v6(frame, ip, backend, uplink)?;
    send_routed(frame, &Ipv6 { dst, ..*ip }, uplink.external_ipv6, uplink, Peer::Backend)
}

/// Forwards a later fragment of a reply from an external backend, to where the first one went.
#[inline(always)]
pub fn on_later_reply_fragment(
    frame: &mut impl Frame,
    ip: &Ipv6,
    key: FragmentKey,
    original_dst: Be32,
    uplink: &Uplink,
) -> Result<u32, Reason> {
    let dst = client_v6(&key_of_fragment(&key)).ok_or(Reason::Fragment)?;
    check_hop_limit(ip)?;
    let src = external_addrs::to_external(uplink, uplink.ipv6_prefix.map_ipv4(original_dst));
    frame.discard_received_sum();
    rewrite_addrs_v6(frame, ip, src, dst)?;
    send_routed(frame, &Ipv6 { dst, ..*ip }, src, uplink, Peer::Client)
}

/// The key under which the client of a fragmented reply is stored. No flow has its protocol number.
#[inline(always)]
fn key_of_fragment(key: &FragmentKey) -> FlowKey {
    let client_port = Be16::from_raw(key.id as u16);
    let backend_port = Be16::from_raw((key.id >> 16) as u16);
    FlowKey { client: key.src, backend: key.dst, client_port, backend_port, proto: key.proto as u8, pad: [0; 3] }
}
