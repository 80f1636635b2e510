//! Network address translation for backends outside the mesh. They have no route back to clients, so flows to
//! them come from a port of this node, and replies to that port get back the addresses and ports that the
//! client knows. Flows whose backend has the client's own address are translated, too.
//!
//! ```text
//! client ─ xdp_uplink ─ xdp_nat ─ xdp_nat_out ─ backend
//! client ──────────── xdp_nat_back ─ xdp_uplink ─ backend
//! an error about it ─ xdp_icmp ─ xdp_nat_error ── backend
//! ```
//!
//! The port is derived from the flow itself, and the flow table says whether another flow has it. So any CPU
//! finds it again without a second table, and it is released when the flow table forgets the flow.

use abi::{
    BACKEND_EXTERNAL, Backend, Be16, Be32, FlowKey, Fragment, Reason, SNAT_PORTS, TailCallState, Uplink, programs,
};
use aya_ebpf::{
    bindings::{BPF_ANY, TC_ACT_UNSPEC, xdp_action::XDP_PASS},
    macros::{classifier, xdp},
    programs::{TcContext, XdpContext},
};
use packet::{
    FlowHash, Ipv4, L3, Rewrite, Target, Transport, has_more_fragments,
    icmp::{ErrorRewrite, Icmp, Quoted, rewrite_error},
    rewrite, rewrite_addrs,
};

use crate::{
    count,
    deliver::parked,
    flow::{self, Forward},
    fragment::key_of,
    frame::{Frame, settle},
    maps::FRAGMENTS,
    tc::{self, Skb},
    tc_veth::by_routes,
    xdp_uplink::{call, check_ttl, hand_on, next_hop, send_out, uplink},
};

/// How many ports are tried for a flow: with half of all ports in use, one flow in 65,536 finds none.
const TRIES: u32 = 16;
/// How many of the tries leave a port to an unconfirmed flow or one in TIME-WAIT. The later ones take it
/// over.
const POLITE: u32 = TRIES / 2;

/// The first port for such flows; they may have all above it. Set by the loader.
#[unsafe(no_mangle)]
static OUTSIDE_FROM: u32 = *SNAT_PORTS.start() as u32;

#[inline(always)]
fn first_port() -> u32 {
    // SAFETY: a static of this object, read as the loader left it.
    unsafe { core::ptr::read_volatile(&raw const OUTSIDE_FROM) }
}

/// Whether a client's flow to this backend has to be translated: the backend is outside the mesh, or it has
/// the client's own address because both are processes of one node. A node's stack refuses packets from the
/// wire that have its own address as the source.
#[inline(always)]
pub fn is_needed(backend: &Backend, client: Be32) -> bool {
    backend.flags & BACKEND_EXTERNAL != 0 || backend.addr == client
}

/// The parked packet's flow, as the flow table has it.
#[inline(always)]
fn outward_flow(parked: &TailCallState, uplink: &Uplink) -> Forward {
    Forward {
        client: uplink.addr,
        client_port: parked.client_port,
        dialled: parked.dialled,
        dialled_port: parked.dialled_port,
        backend: parked.target,
        backend_port: parked.target_port,
        entry: parked.client,
        direct: false,
        proto: parked.proto,
    }
}

/// The port for the current try.
#[inline(always)]
fn port_to_try(parked: &TailCallState) -> Be16 {
    // An IPv6 client is known by half of its digest; the other half keeps those apart that share it.
    let client = Be32::from_raw(parked.client.raw() ^ (parked.digest >> 32) as u32);
    let start = FlowHash::of(client, parked.client_port, parked.dialled, parked.dialled_port).slot();
    let (first, tried) = (first_port(), start.wrapping_add(parked.tries % TRIES * 277));
    // There always are some ports, but a plain `%` would leave code for the case that there are none.
    let place = tried.checked_rem(*SNAT_PORTS.end() as u32 + 1 - first).unwrap_or(0);
    Be16::new((first + place) as u16)
}

/// Tries one port for the parked flow, and returns the program to call next. An established flow first looks
/// for the port that it already has: earlier candidates may have become free since, but the backend knows the
/// flow only by its old port.
#[inline(always)]
fn find_port(parked: &mut TailCallState, uplink: &Uplink, [again, out]: [u32; 2]) -> Result<u32, Reason> {
    let l4 = Transport {
        src_port: parked.client_port,
        dst_port: parked.dialled_port,
        proto: parked.proto,
        flags: parked.flags,
    };
    let (flow, port, is_new) = (outward_flow(parked, uplink), port_to_try(parked), parked.opens != 0);
    let has = if is_new || parked.tries >= TRIES {
        flow.hold(&l4, port, parked.tries % TRIES >= POLITE)?
    } else {
        flow.known_by(port, &l4)?.is_some()
    };
    if has {
        parked.source_port = port;
        return Ok(out);
    }
    parked.tries += 1;
    let tries = if is_new { TRIES } else { TRIES + POLITE }; // the kernel allows 33 tail calls
    if parked.tries < tries { Ok(again) } else { Err(Reason::SnatPortsExhausted) }
}

#[xdp(frags)]
pub fn xdp_nat(ctx: XdpContext) -> u32 {
    settle(try_xdp_nat(&ctx))
}

#[inline(always)]
fn try_xdp_nat(ctx: &XdpContext) -> Result<u32, Reason> {
    let (uplink, parked) = (uplink().ok_or(Reason::ProgramMissing)?, parked()?);
    let out = if parked.digest == 0 { programs::SNAT_FORWARD } else { programs::V6_SNAT_FORWARD };
    let next = find_port(parked, uplink, [programs::SNAT, out])?;
    call(&Frame::new(ctx), next)
}

#[xdp(frags)]
pub fn xdp_nat_out(ctx: XdpContext) -> u32 {
    settle(try_xdp_nat_out(&ctx))
}

#[inline(always)]
fn try_xdp_nat_out(ctx: &XdpContext) -> Result<u32, Reason> {
    let (mut frame, parked) = (Frame::new(ctx), parked()?);
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let ip = Ipv4::parse_first(&frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    let hop = next_hop(&frame, uplink, [uplink.addr, parked.target], ip.proto)?;
    count::backend(parked.backend, ip.total_len, parked.opens != 0);
    rewrite(&mut frame, L3, &ip, &l4, &outward(parked, uplink)).ok_or(Reason::Truncated)?;
    send_out(&mut frame, uplink, hop)
}

#[inline(always)]
fn outward(parked: &TailCallState, uplink: &Uplink) -> Rewrite {
    Rewrite { src: uplink.addr, dst: parked.target, src_port: parked.source_port, dst_port: parked.target_port }
}

/// Whether packets to this port of the node may be replies from a backend outside the mesh.
#[inline(always)]
pub fn may_be_back(port: Be16) -> bool {
    port.get() as u32 >= first_port()
}

#[xdp(frags)]
pub fn xdp_nat_back(ctx: XdpContext) -> u32 {
    settle(try_xdp_nat_back(&ctx))
}

#[inline(always)]
fn try_xdp_nat_back(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let Some(uplink) = uplink() else { return Ok(XDP_PASS) };
    let ip = Ipv4::parse_first(&frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    if ip.dst != uplink.addr {
        return Ok(XDP_PASS);
    }
    let Some(flow) = flow::of_live_reply(key_of_answer(&ip, &l4), &l4)? else { return Ok(XDP_PASS) };
    check_ttl(&ip)?;
    let client = flow.entry();
    if has_more_fragments(&frame, L3) {
        let key = key_of(&frame, &ip).ok_or(Reason::Truncated)?;
        let went = Fragment { dialled: flow.dialled(), entry: client, ..Fragment::default() };
        let _ = FRAGMENTS.insert(key, went, BPF_ANY as u64);
    }
    let hop = next_hop(&frame, uplink, [flow.dialled(), client], ip.proto)?;
    let (src_port, dst_port) = (flow.dialled_port(), flow.original_port());
    let ends = Rewrite { src: flow.dialled(), dst: client, src_port, dst_port };
    rewrite(&mut frame, L3, &ip, &l4, &ends).ok_or(Reason::Truncated)?;
    send_out(&mut frame, uplink, hop)
}

/// Forwards a later fragment of a reply from a backend outside the mesh, to where the first one went.
#[inline(always)]
pub fn follow_back(frame: &mut Frame<'_>, ip: &Ipv4, first: &Fragment, uplink: &Uplink) -> Result<u32, Reason> {
    if ip.dst != uplink.addr {
        return Err(Reason::Fragment);
    }
    check_ttl(ip)?;
    let ends = [first.dialled, first.entry];
    let hop = next_hop(frame, uplink, ends, ip.proto)?;
    rewrite_addrs(frame, L3, ip, ends[0], ends[1]).ok_or(Reason::Truncated)?;
    send_out(frame, uplink, hop)
}

/// An ICMP error from a router on the way to a backend outside the mesh: forwarded to the client, rewritten
/// as if about the packet that the client sent.
#[inline(always)]
pub fn on_error(frame: &mut Frame<'_>, ip: &Ipv4, quoted: &Quoted, uplink: &Uplink) -> Result<u32, Reason> {
    let &Quoted { src, dst, src_port, dst_port, proto } = quoted;
    let key = FlowKey { client: src, backend: dst, client_port: src_port, backend_port: dst_port, proto, pad: [0; 3] };
    let Some(flow) = flow::lookup(&key)?.filter(|_| may_be_back(src_port)) else { return Ok(XDP_PASS) };
    check_ttl(ip)?;
    let client = flow.entry();
    let hop = next_hop(frame, uplink, [ip.src, client], ip.proto)?;
    let (src_port, dst_port) = (flow.original_port(), flow.dialled_port());
    let sent = Rewrite { src: client, dst: flow.dialled(), src_port, dst_port };
    rewrite_error(frame, L3, ip, quoted, &ErrorRewrite { src: ip.src, dst: client, quoted: sent })
        .ok_or(Reason::Truncated)?;
    send_out(frame, uplink, hop)
}

/// A client's ICMP error about a packet from a backend outside the mesh: finds the flow's port by the same
/// tries as [`find_port`].
#[inline(always)]
pub fn on_clients_error(frame: &Frame<'_>, quoted: &Quoted, backend: &Target) -> Result<u32, Reason> {
    let parked = TailCallState {
        client: quoted.dst,
        client_port: quoted.dst_port,
        dialled: quoted.src,
        dialled_port: quoted.src_port,
        proto: quoted.proto,
        target: backend.addr,
        target_port: backend.port,
        ..TailCallState::default()
    };
    hand_on(frame, programs::SNAT_ICMP, &parked)
}

#[xdp(frags)]
pub fn xdp_nat_error(ctx: XdpContext) -> u32 {
    settle(try_xdp_nat_error(&ctx))
}

#[inline(always)]
fn try_xdp_nat_error(ctx: &XdpContext) -> Result<u32, Reason> {
    let (mut frame, parked) = (Frame::new(ctx), parked()?);
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    let Some(port) = held_port(parked, uplink)? else { return call(&frame, programs::SNAT_ICMP) };
    // The previous program has parsed this header already, so this does not fail in practice.
    let ip = Ipv4::parse(&frame, L3).map_err(|_| Reason::Truncated)?;
    let Ok(Icmp::Error(quoted)) = Icmp::parse(&frame, L3, &ip) else { return Err(Reason::Truncated) };
    let hop = next_hop(&frame, uplink, [uplink.addr, parked.target], ip.proto)?;
    let sent = Rewrite { src: parked.target, dst: uplink.addr, src_port: parked.target_port, dst_port: port };
    // The error must come from this node's address: a backend outside the mesh would not accept it from the
    // client's.
    let ends = ErrorRewrite { src: uplink.addr, dst: parked.target, quoted: sent };
    rewrite_error(&mut frame, L3, &ip, &quoted, &ends).ok_or(Reason::Truncated)?;
    send_out(&mut frame, uplink, hop)
}

/// The port of the parked flow. None: it is not the one of the current try.
#[inline(always)]
pub fn held_port(parked: &mut TailCallState, uplink: &Uplink) -> Result<Option<Be16>, Reason> {
    let port = port_to_try(parked);
    if outward_flow(parked, uplink).has(port) {
        return Ok(Some(port));
    }
    parked.tries += 1;
    if parked.tries < TRIES { Ok(None) } else { Err(Reason::StrayIcmpError) }
}

/// The key of the flow that a reply from a backend outside the mesh belongs to.
#[inline(always)]
fn key_of_answer(ip: &Ipv4, l4: &Transport) -> FlowKey {
    FlowKey {
        client: ip.dst,
        backend: ip.src,
        client_port: l4.dst_port,
        backend_port: l4.src_port,
        proto: l4.proto,
        pad: [0; 3],
    }
}

/// As [`xdp_nat`] and [`xdp_nat_out`], for packets from allocations that the socket hooks did not redirect.
#[classifier]
pub fn tc_nat(ctx: TcContext) -> i32 {
    tc::settle(try_tc_nat(&ctx))
}

#[inline(always)]
fn try_tc_nat(ctx: &TcContext) -> Result<i32, Reason> {
    let (mut skb, parked) = (Skb { ctx }, parked()?);
    let Some(uplink) = tc::uplink() else { return Ok(TC_ACT_UNSPEC) };
    if find_port(parked, uplink, [0, 1])? == 0 {
        return tc::call(ctx, programs::TC_SNAT);
    }
    if parked.digest != 0 {
        return tc::call(ctx, programs::TC_V6_SNAT);
    }
    let ip = Ipv4::parse_first(&skb, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&skb, L3, &ip).map_err(|_| Reason::Truncated)?;
    count::backend(parked.backend, ip.total_len, parked.opens != 0);
    rewrite(&mut skb, L3, &ip, &l4, &outward(parked, uplink)).ok_or(Reason::Truncated)?;
    Ok(by_routes(uplink.ifindex))
}
