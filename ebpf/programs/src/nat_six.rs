//! As `nat`, for IPv6: flows to backends outside the mesh come from the node's own IPv6 address.
//!
//! ```text
//! client ─ xdp_six ─ xdp_nat ─ xdp_six_nat_out ─ backend
//! client ─────── xdp_six_nat_back ─ xdp_six ──── backend, or an error of a router
//! an error about it ─ xdp_six_icmp ─ xdp_six_nat_error ── backend
//! ```
//!
//! The flow table has only room for IPv4 addresses. There, a stand-in is the backend's ([`abi::Ip6::surrogate`]), and half
//! of the client's digest is the client's; their own addresses are in maps of their own. For two clients to be mistaken
//! for one, they have to share that half, source port and service: one pair in four billion does.

use abi::{Be16, Be32, FlowKey, Fragment, FragmentKey, Ip6, Reason, TailCallState, Uplink, programs};
use aya_ebpf::{
    bindings::{BPF_ANY, TC_ACT_UNSPEC, xdp_action::XDP_PASS},
    macros::{classifier, xdp},
    programs::{TcContext, XdpContext},
};
use packet::{
    Bytes, L3, Skip, Target, Transport,
    ipv6::{
        self, Digest, Ipv6, Rewrite,
        icmp::{FragmentHeader, Icmp, Quoted, put_destination, put_source, rewrite_error},
    },
};

use crate::{
    count,
    deliver::parked,
    edges,
    flow::{self, Known},
    frame::{Frame, settle},
    maps::{FRAGMENTS, OUTSIDE_CLIENTS, OUTSIDERS},
    nat::held_port,
    six::{behind, placed, send_home, uplink},
    tc::{self, Skb},
    tc_veth::by_routes,
    xdp_uplink::{call, hand_on},
};

/// Stands for an IPv6 client in the flow table where IPv4 clients have their address.
#[inline(always)]
pub fn known_by(client: Digest) -> Be32 {
    Be32::from_raw(client.word() as u32)
}

/// The address of the backend that `surrogate` stands for.
#[inline(always)]
pub fn outsider(stand_in: Be32) -> Option<Ip6> {
    // SAFETY: copied at once. Entries are not changed, only added and removed.
    unsafe { OUTSIDERS.get(stand_in) }.copied()
}

/// As [`outsider`], with `other` in place of `None`: of that, the compiler would read parts that nobody has written, which
/// kernel 5.15 refuses.
#[inline(always)]
pub fn outsider_or(stand_in: Be32, other: Ip6) -> Ip6 {
    // SAFETY: as above.
    match unsafe { OUTSIDERS.get(stand_in) } {
        Some(known) => *known,
        None => other,
    }
}

#[xdp(frags)]
pub fn xdp_six_nat_out(ctx: XdpContext) -> u32 {
    settle(try_xdp_six_nat_out(&ctx))
}

#[inline(always)]
fn try_xdp_six_nat_out(ctx: &XdpContext) -> Result<u32, Reason> {
    let (mut frame, parked) = (Frame::new(ctx), parked()?);
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let header = Ipv6::parse(&frame, L3).map_err(|_| Reason::Truncated)?;
    let (ip, l4) = behind(&header, &frame).map_err(|_| Reason::Truncated)?;
    let dst = lead_parked(&mut frame, &ip, &l4, parked, uplink)?;
    send_home(&mut frame, &Ipv6 { dst, ..ip }, uplink.external_ipv6, uplink)
}

/// As [`xdp_six_nat_out`], for packets from allocations. `nat::tc_nat` has found the port.
#[classifier]
pub fn tc_six_nat(ctx: TcContext) -> i32 {
    tc::settle(try_tc_six_nat(&ctx))
}

#[inline(always)]
fn try_tc_six_nat(ctx: &TcContext) -> Result<i32, Reason> {
    let (mut skb, parked) = (Skb { ctx }, parked()?);
    let Some(uplink) = uplink() else { return Ok(TC_ACT_UNSPEC) };
    let header = Ipv6::parse(&skb, L3).map_err(|_| Reason::Truncated)?;
    let (ip, l4) = header.parse_first_transport(&skb, L3).and_then(placed).map_err(|_| Reason::Truncated)?;
    lead_parked(&mut skb, &ip, &l4, parked, uplink)?;
    Ok(by_routes(uplink.ifindex))
}

/// Rewrites a packet for the parked backend, from the port that was found. Returns the backend's address.
#[inline(always)]
fn lead_parked<B: Bytes>(
    frame: &mut B,
    ip: &Ipv6,
    l4: &Transport,
    parked: &TailCallState,
    uplink: &Uplink,
) -> Result<Ip6, Reason> {
    let dst = outsider(parked.target).ok_or(Reason::BackendDown)?;
    let key = key_of(parked.target, [parked.source_port, parked.target_port], l4.proto, uplink);
    remember(&key, ip.src);
    count::backend(parked.backend, ip.total_len as u16, parked.opens != 0);
    let ends = Rewrite { src: uplink.external_ipv6, dst, src_port: parked.source_port, dst_port: parked.target_port };
    ipv6::rewrite(frame, L3, ip, l4, &ends).ok_or(Reason::Truncated)?;
    Ok(dst)
}

/// The key of a flow to a backend outside the mesh; `ports` are this node's and the backend's.
#[inline(always)]
fn key_of(backend: Be32, ports: [Be16; 2], proto: u8, uplink: &Uplink) -> FlowKey {
    let [client_port, backend_port] = ports;
    FlowKey { client: uplink.addr, backend, client_port, backend_port, proto, pad: [0; 3] }
}

#[inline(always)]
fn remember(key: &FlowKey, client: Ip6) {
    if client_of(key) != Some(client) {
        let _ = OUTSIDE_CLIENTS.insert(key, client, BPF_ANY as u64);
    }
}

#[inline(always)]
fn client_of(key: &FlowKey) -> Option<Ip6> {
    // SAFETY: copied at once. A flow's client changes only when another flow takes over its port.
    unsafe { OUTSIDE_CLIENTS.get(key) }.copied()
}

/// Handles packets to the ports from which this node talks to backends outside the mesh.
#[xdp(frags)]
pub fn xdp_six_nat_back(ctx: XdpContext) -> u32 {
    settle(try_xdp_six_nat_back(&ctx))
}

#[inline(always)]
fn try_xdp_six_nat_back(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let Some(uplink) = uplink() else { return Ok(XDP_PASS) };
    let header = Ipv6::parse(&frame, L3).map_err(|_| Reason::Truncated)?;
    if header.dst != uplink.external_ipv6 {
        return Ok(XDP_PASS);
    }
    let (ip, l4) = match behind(&header, &frame) {
        Ok(found) => found,
        Err(Skip::Transport) => return on_error(&mut frame, &header, uplink),
        Err(_) => return Ok(XDP_PASS),
    };
    let Some(key) = key_towards(ip.src, [l4.dst_port, l4.src_port], l4.proto, uplink) else { return Ok(XDP_PASS) };
    let Some(flow) = flow::of_live_reply(key, &l4)? else { return Ok(XDP_PASS) };
    let dst = client_of(&key).ok_or(Reason::SnatClientUnknown)?;
    check_hop_limit(&ip)?;
    if let Some(piece) = FragmentHeader::parse(&frame, L3, &header) {
        let key = piece.key(&header, uplink.seed);
        let went = Fragment { dialled: flow.dialled(), entry: uplink.addr, ..Fragment::default() };
        let _ = FRAGMENTS.insert(key, went, BPF_ANY as u64);
        remember(&key_of_piece(&key), dst);
    }
    let src = dialled(&flow, uplink);
    let ends = Rewrite { src, dst, src_port: flow.dialled_port(), dst_port: flow.original_port() };
    ipv6::rewrite(&mut frame, L3, &ip, &l4, &ends).ok_or(Reason::Truncated)?;
    send_home(&mut frame, &Ipv6 { dst, ..ip }, src, uplink)
}

/// As [`key_of`], by the backend's own address. None if that is no backend's: another address may have the same
/// stand-in.
#[inline(always)]
fn key_towards(backend: Ip6, ports: [Be16; 2], proto: u8, uplink: &Uplink) -> Option<FlowKey> {
    let stand_in = backend.surrogate();
    (outsider(stand_in) == Some(backend)).then(|| key_of(stand_in, ports, proto, uplink))
}

/// The address that the flow's client dialled, as the client knows it.
#[inline(always)]
fn dialled(flow: &Known, uplink: &Uplink) -> Ip6 {
    edges::shown(uplink, uplink.ipv6_prefix.map_ipv4(flow.dialled()))
}

#[inline(always)]
fn check_hop_limit(ip: &Ipv6) -> Result<(), Reason> {
    if ip.hop_limit > 1 { Ok(()) } else { Err(Reason::TtlExpired) }
}

/// An ICMPv6 error about a packet to a backend outside the mesh: forwarded to the client, rewritten as if about the
/// packet that the client sent.
#[inline(always)]
fn on_error(frame: &mut Frame<'_>, ip: &Ipv6, uplink: &Uplink) -> Result<u32, Reason> {
    let Icmp::Error(quoted) = Icmp::parse(frame, L3, ip) else { return Ok(XDP_PASS) };
    let ports = [quoted.src_port, quoted.dst_port];
    let Some(key) = key_towards(quoted.dst, ports, quoted.proto, uplink) else { return Ok(XDP_PASS) };
    let Some(flow) = flow::lookup(&key)? else { return Ok(XDP_PASS) };
    let client = client_of(&key).ok_or(Reason::SnatClientUnknown)?;
    check_hop_limit(ip)?;
    let (src_port, dst_port) = (flow.original_port(), flow.dialled_port());
    let sent = Quoted { src: client, dst: dialled(&flow, uplink), src_port, dst_port, proto: quoted.proto };
    rewrite_error(frame, L3, ip, &quoted, [ip.src, client], &sent).ok_or(Reason::Truncated)?;
    ipv6::decrement_hop_limit(frame, L3, ip).ok_or(Reason::Truncated)?;
    send_home(frame, &Ipv6 { dst: client, ..*ip }, ip.src, uplink)
}

/// As `nat::on_clients_error`.
#[inline(always)]
pub fn on_clients_error(
    frame: &Frame<'_>,
    quoted: &Quoted,
    dialled: Be32,
    backend: &Target,
    uplink: &Uplink,
) -> Result<u32, Reason> {
    let digest = Digest::of(quoted.dst, uplink.seed);
    let parked = TailCallState {
        client: known_by(digest),
        digest: digest.word(),
        client_port: quoted.dst_port,
        dialled,
        dialled_port: quoted.src_port,
        proto: quoted.proto,
        target: backend.addr,
        target_port: backend.port,
        ..TailCallState::default()
    };
    hand_on(frame, programs::V6_SNAT_ICMP, &parked)
}

#[xdp(frags)]
pub fn xdp_six_nat_error(ctx: XdpContext) -> u32 {
    settle(try_xdp_six_nat_error(&ctx))
}

#[inline(always)]
fn try_xdp_six_nat_error(ctx: &XdpContext) -> Result<u32, Reason> {
    let (mut frame, parked) = (Frame::new(ctx), parked()?);
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    let Some(port) = held_port(parked, uplink)? else { return call(&frame, programs::V6_SNAT_ICMP) };
    let (src, dst) = (uplink.external_ipv6, outsider(parked.target).ok_or(Reason::BackendDown)?);
    // The previous program has parsed this header already, so this does not fail in practice.
    let ip = Ipv6::parse(&frame, L3).map_err(|_| Reason::Truncated)?;
    let Icmp::Error(quoted) = Icmp::parse(&frame, L3, &ip) else { return Err(Reason::Truncated) };
    let sent = Quoted { src: dst, dst: src, src_port: parked.target_port, dst_port: port, proto: quoted.proto };
    rewrite_error(&mut frame, L3, &ip, &quoted, [src, dst], &sent).ok_or(Reason::Truncated)?;
    ipv6::decrement_hop_limit(&mut frame, L3, &ip).ok_or(Reason::Truncated)?;
    send_home(&mut frame, &Ipv6 { dst, ..ip }, src, uplink)
}

/// Forwards a later fragment to the backend outside the mesh that the first one went to.
#[inline(always)]
pub fn follow_out(frame: &mut Frame<'_>, ip: &Ipv6, backend: Be32, uplink: &Uplink) -> Result<u32, Reason> {
    let dst = lead_out(frame, ip, backend, uplink)?;
    send_home(frame, &Ipv6 { dst, ..*ip }, uplink.external_ipv6, uplink)
}

/// Rewrites a later fragment for a backend outside the mesh, and returns that one's address.
#[inline(always)]
pub fn lead_out<B: Bytes>(frame: &mut B, ip: &Ipv6, backend: Be32, uplink: &Uplink) -> Result<Ip6, Reason> {
    let dst = outsider(backend).ok_or(Reason::BackendDown)?;
    lead(frame, ip, uplink.external_ipv6, dst)?;
    Ok(dst)
}

/// Forwards a later fragment of a reply from a backend outside the mesh, to where the first one went.
#[inline(always)]
pub fn follow_back(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    key: FragmentKey,
    dialled: Be32,
    uplink: &Uplink,
) -> Result<u32, Reason> {
    let dst = client_of(&key_of_piece(&key)).ok_or(Reason::Fragment)?;
    check_hop_limit(ip)?;
    let src = edges::shown(uplink, uplink.ipv6_prefix.map_ipv4(dialled));
    lead(frame, ip, src, dst)?;
    send_home(frame, &Ipv6 { dst, ..*ip }, src, uplink)
}

/// Replaces the addresses of a packet without a transport header.
#[inline(always)]
fn lead<B: Bytes>(frame: &mut B, ip: &Ipv6, src: Ip6, dst: Ip6) -> Result<(), Reason> {
    put_source(frame, L3, src)
        .and_then(|()| put_destination(frame, L3, dst))
        .and_then(|()| ipv6::decrement_hop_limit(frame, L3, ip))
        .ok_or(Reason::Truncated)
}

/// Under which key the client of a fragmented reply is kept. No flow has its protocol number.
#[inline(always)]
fn key_of_piece(key: &FragmentKey) -> FlowKey {
    let (client_port, backend_port) = (Be16::from_raw(key.id as u16), Be16::from_raw((key.id >> 16) as u16));
    FlowKey { client: key.src, backend: key.dst, client_port, backend_port, proto: key.proto as u8, pad: [0; 3] }
}
