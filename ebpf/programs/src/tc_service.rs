//! Packets from an allocation to a service that the socket hooks did not redirect: a backend is chosen per
//! packet, as at the uplink.
//!
//! ```text
//! tc_veth ─ tc_service ─────┬─ tunnel to the backend's node
//! tc_six ── tc_six_service ─┴─ tc_service_admit ─ tc_service_deliver ─ an allocation here, or the node's own stack
//!                                                                          └─ tc_veth (reply) ─ tc_inside ─ the client
//! ```
//!
//! **An allocation may be its own backend.** Its kernel refuses packets that come from its own address, so
//! the dialled address becomes the packet's source. The reply then has the same address as source and
//! destination, by which [`tc_inside`] recognizes it.

use abi::{
    BACKEND_EXTERNAL, BACKEND_NONE, Backend, Be16, Be32, FlowKey, Fragment, NODE_SELF, Reason, TailCallState, Uplink,
    VipKey, barrier_var_u64, programs,
};
use aya_ebpf::{
    bindings::{BPF_ANY, TC_ACT_UNSPEC},
    macros::classifier,
    programs::TcContext,
};
use packet::{
    FlowHash, Ipv4, Kind, L3, RESET_LEN, Rewrite, Skip, Target, Transport, ether_type,
    ipv6::{
        self, Digest, Ipv6,
        icmp::{FragmentHeader, put_destination},
    },
    rewrite, rewrite_addrs, swap_macs,
};

use crate::{
    count,
    deliver::{answer_to, find_or_admit, parked},
    edges,
    entry::{self, Choice, Memory},
    flow::Client,
    fragment::key_of,
    listen,
    maps::{BACKENDS, FRAGMENTS},
    mtu, nat_six, near, own, policy,
    tc::{self, Payload, Skb},
    tc_six, tc_veth,
    xdp_uplink::endpoint,
};

#[classifier]
pub fn tc_service(ctx: TcContext) -> i32 {
    tc::settle(try_tc_service(&ctx))
}

#[inline(always)]
fn try_tc_service(ctx: &TcContext) -> Result<i32, Reason> {
    let skb = Skb { ctx };
    let Some(uplink) = tc::uplink() else { return Ok(TC_ACT_UNSPEC) };
    // The previous program has parsed the header and found the frontend, but the frontend may be gone by now.
    let ip = Ipv4::parse_first(&skb, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&skb, L3, &ip).map_err(|_| Reason::Truncated)?;
    let dialled = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = near::frontend(&dialled) else { return Ok(TC_ACT_UNSPEC) };
    listen::about(ip.src, ip.dst, &l4);
    if own::is_stacks(ctx, &vip, &ip, &l4) {
        return Ok(TC_ACT_UNSPEC);
    }
    let choice = policy::choose(&vip, &ip, &l4);
    if choice.refused != 0 {
        return refuse(ctx, &ip, &l4, &dialled, reason_of(choice.refused));
    }
    let backend = BACKENDS.get(choice.id).ok_or(Reason::RingCorrupt)?;
    if entry::is_gone(backend) {
        return refuse(ctx, &ip, &l4, &dialled, Reason::BackendDown);
    }
    tc_veth::check_ttl(&ip)?;
    let is_too_long = mtu::is_exceeded(ctx, ip.total_len as u32, mtu::to_node(backend.node, uplink));
    if is_too_long || Ipv4::parse(&skb, L3).is_err() {
        let key = key_of(&skb, &ip).ok_or(Reason::Truncated)?;
        let _ = FRAGMENTS.insert(key, Fragment { backend: choice.id, ..Fragment::default() }, BPF_ANY as u64);
    }
    if backend.flags & BACKEND_EXTERNAL != 0 {
        let known = TailCallState { client: ip.src, dialled: ip.dst, ..TailCallState::default() };
        return hand_on(ctx, &choice, backend, &l4, known, programs::TC_SNAT);
    }
    if backend.node != NODE_SELF {
        if is_too_long {
            return mtu::fragment(ctx, mtu::to_node(backend.node, uplink));
        }
        tc::age(ctx)?;
        return to_node(ctx, Payload::ipv4(&ip), uplink, &choice, backend, &l4);
    }
    if !is_here(backend.addr, uplink) {
        return refuse(ctx, &ip, &l4, &dialled, Reason::NotOurEndpoint);
    }
    let client = if backend.addr == ip.src { ip.dst } else { ip.src };
    let known = TailCallState { client, dialled: ip.dst, entry: uplink.addr, ..TailCallState::default() };
    hand_on(ctx, &choice, backend, &l4, known, programs::TC_SERVICE_ADMIT)
}

/// Handles a datagram to the node's mesh address whose receiver would answer from the uplink's address:
/// treated as one to a service with that single instance. `known` has the client and the dialled address.
#[inline(always)]
pub fn to_any_address(ctx: &TcContext, known: TailCallState, l4: &Transport, uplink: &Uplink) -> Result<i32, Reason> {
    *parked()? = TailCallState {
        client_port: l4.src_port,
        dialled_port: l4.dst_port,
        proto: l4.proto,
        target: uplink.addr,
        target_port: l4.dst_port,
        entry: uplink.addr,
        ..known
    };
    tc::call(ctx, programs::TC_SERVICE_ADMIT)
}

// Forced inline as `xdp_uplink` is.
#[classifier]
#[inline(always)]
pub fn tc_six_service(ctx: TcContext) -> i32 {
    tc::settle(try_tc_six_service(&ctx))
}

#[inline(always)]
fn try_tc_six_service(ctx: &TcContext) -> Result<i32, Reason> {
    let mut skb = Skb { ctx };
    let Some(uplink) = crate::six::uplink() else { return Ok(TC_ACT_UNSPEC) };
    let header = Ipv6::parse(&skb, L3).map_err(|_| Reason::Truncated)?;
    let (ip, l4) =
        header.parse_first_transport(&skb, L3).and_then(crate::six::placed).map_err(|_| Reason::Truncated)?;
    let Some(dialled) = edges::dialled(uplink, ip.dst) else { return Ok(TC_ACT_UNSPEC) };
    let key = VipKey { addr: dialled, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = near::frontend(&key) else { return Ok(TC_ACT_UNSPEC) };
    listen::about_six(ip.src, ip.dst, &l4);
    let way = Digest::of(ip.src, uplink.seed).cache_key(l4.src_port, vip.frontend);
    if own::is_stacks_six(ctx, &vip, &ip, &l4, way) {
        return Ok(TC_ACT_UNSPEC);
    }
    let slot = || ipv6::flow_hash(ip.src, l4.src_port, dialled, l4.dst_port).slot();
    let memory = Memory::of(Digest::cache_hash(way), way);
    let client = policy::Client::of(ip.src.embedded_ipv4());
    let Some(choice) = policy::choose_six(&vip, &key, client, memory, slot, &l4) else { return Ok(TC_ACT_UNSPEC) };
    if choice.refused != 0 {
        return refuse_six(ctx, &ip, &l4, &key, reason_of(choice.refused));
    }
    let backend = BACKENDS.get(choice.id).ok_or(Reason::RingCorrupt)?;
    if entry::is_gone(backend) {
        return refuse_six(ctx, &ip, &l4, &key, Reason::BackendDown);
    }
    tc_six::check_hop_limit(&ip)?;
    if let Some(piece) = FragmentHeader::parse(&skb, L3, &header) {
        let went = Fragment { backend: choice.id, ..Fragment::default() };
        let _ = FRAGMENTS.insert(piece.key(&header, uplink.seed), went, BPF_ANY as u64);
    }
    let digest = Digest::of(ip.src, uplink.seed);
    if backend.flags & BACKEND_EXTERNAL != 0 {
        let client = nat_six::known_by(digest);
        let known = TailCallState { client, digest: digest.word(), dialled, ..TailCallState::default() };
        return hand_on(ctx, &choice, backend, &l4, known, programs::TC_SNAT);
    }
    if backend.node != NODE_SELF {
        let len_max = mtu::to_node(backend.node, uplink);
        if mtu::is_exceeded(ctx, ip.total_len, len_max) {
            return mtu::answer_too_big(ctx, len_max);
        }
        if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
            let ports = [l4.src_port, l4.dst_port];
            ipv6::dnat(&mut skb, L3, &ip, &l4, uplink.ipv6_prefix.map_ipv4(dialled), ports).ok_or(Reason::Truncated)?;
        }
        tc_six::age(ctx, &ip)?;
        return to_node(ctx, tc_six::payload(&ip), uplink, &choice, backend, &l4);
    }
    if !is_here(backend.addr, uplink) {
        return refuse_six(ctx, &ip, &l4, &key, Reason::NotOurEndpoint);
    }
    let client = if uplink.ipv6_prefix.map_ipv4(backend.addr) == ip.src { ip.dst } else { ip.src };
    let digest = Digest::of(client, uplink.seed).word();
    let known = TailCallState { digest, dialled, entry: uplink.addr, ..TailCallState::default() };
    hand_on(ctx, &choice, backend, &l4, known, programs::TC_SERVICE_ADMIT)
}

/// The reason in [`Choice::refused`](crate::entry::Choice::refused).
#[inline(always)]
fn reason_of(refused: u32) -> Reason {
    match refused - 1 {
        r if r == Reason::NoBackend as u32 => Reason::NoBackend,
        r if r == Reason::BackendDown as u32 => Reason::BackendDown,
        r if r == Reason::SourceDenied as u32 => Reason::SourceDenied,
        _ => Reason::RingCorrupt,
    }
}

#[inline(always)]
fn is_here(backend: Be32, uplink: &Uplink) -> bool {
    backend == uplink.addr || endpoint(backend).is_some()
}

#[inline(always)]
fn to_node(
    ctx: &TcContext,
    payload: Payload,
    uplink: &Uplink,
    choice: &Choice,
    backend: &Backend,
    l4: &Transport,
) -> Result<i32, Reason> {
    let target = Target { addr: backend.addr, port: backend.port_for(l4.dst_port), proto: l4.proto };
    count::backend(choice.id, payload.total_len as u16, choice.opens);
    // Never with direct replies: a node outside the mesh's tunnels has no route to the allocation.
    tc::encapsulate(ctx, payload, uplink, backend.node, choice.hash.tunnel_port(), Kind::Forward, target)?;
    Ok(tc_veth::into_tunnel(ctx, uplink))
}

#[inline(always)]
fn refuse(ctx: &TcContext, ip: &Ipv4, l4: &Transport, dialled: &VipKey, reason: Reason) -> Result<i32, Reason> {
    let told = answer_to(l4, reason).ok_or(reason)?;
    packet::reset(&mut Skb { ctx }, L3, ip, l4).ok_or(Reason::Truncated)?;
    answer(ctx, RESET_LEN, told, dialled)
}

#[inline(always)]
fn refuse_six(ctx: &TcContext, ip: &Ipv6, l4: &Transport, dialled: &VipKey, reason: Reason) -> Result<i32, Reason> {
    let told = answer_to(l4, reason).ok_or(reason)?;
    ipv6::reset(&mut Skb { ctx }, L3, ip, l4).ok_or(Reason::Truncated)?;
    answer(ctx, ipv6::RESET_LEN, told, dialled)
}

/// Sends an answer that was made from the packet back to the allocation.
#[inline(always)]
fn answer(ctx: &TcContext, len: usize, told: Reason, dialled: &VipKey) -> Result<i32, Reason> {
    swap_macs(&mut Skb { ctx }).ok_or(Reason::Truncated)?;
    tc::resize(ctx, len).map_err(|_| Reason::AdjustRoomFailed)?;
    count::reset(told, dialled);
    Ok(tc::back(ctx))
}

/// Parks what the flow table needs, and calls the program that asks it.
#[inline(always)]
fn hand_on(
    ctx: &TcContext,
    choice: &Choice,
    backend: &Backend,
    l4: &Transport,
    known: TailCallState,
    program: u32,
) -> Result<i32, Reason> {
    let place = parked()?;
    *place = TailCallState {
        client_port: l4.src_port,
        dialled_port: l4.dst_port,
        proto: l4.proto,
        flags: l4.flags,
        target: backend.addr,
        target_port: backend.port_for(l4.dst_port),
        ..known
    };
    choice.park(place);
    tc::call(ctx, program)
}

/// A client inside this node, as the flow table knows it: by IPv4 address, or by a digest of an IPv6 address.
#[derive(Clone, Copy)]
struct Inside {
    address: Be32,
    digest: u64,
}

impl Inside {
    /// One of two numbers, by the client's address family. Without a branch, which would double the paths that the
    /// verifier walks through the flow table's code.
    #[inline(always)]
    fn pick(self, four: u32, six: u32) -> u32 {
        let is_six = (self.digest | barrier_var_u64(self.digest.wrapping_neg())) >> 63;
        let mask = barrier_var_u64(is_six.wrapping_neg()) as u32;
        four & !mask | six & mask
    }
}

impl Client for Inside {
    #[inline(always)]
    fn key(self, port: Be16, backend: Be32, backend_port: Be16, proto: u8) -> FlowKey {
        let four = self.address.key(port, backend, backend_port, proto);
        let six = Digest::from_word(self.digest).key(port, backend, backend_port, proto);
        let ports = |key: &FlowKey| key.client_port.raw() as u32 | (key.backend_port.raw() as u32) << 16;
        let (client, ports) = (self.pick(four.client.raw(), six.client.raw()), self.pick(ports(&four), ports(&six)));
        let (client_port, backend_port) = (Be16::from_raw(ports as u16), Be16::from_raw((ports >> 16) as u16));
        FlowKey { client: Be32::from_raw(client), client_port, backend_port, ..four }
    }

    #[inline(always)]
    fn hint(self) -> Be32 {
        Be32::from_raw(self.pick(self.address.raw(), Digest::from_word(self.digest).hint().raw()))
    }
}

/// As `xdp_admit`, for packets under TC.
#[classifier]
pub fn tc_service_admit(ctx: TcContext) -> i32 {
    tc::settle(try_tc_service_admit(&ctx))
}

#[inline(always)]
fn try_tc_service_admit(ctx: &TcContext) -> Result<i32, Reason> {
    let parked = parked()?;
    let client = Inside { address: parked.client, digest: parked.digest };
    let next = find_or_admit(parked, client, [programs::TC_SERVICE_ADMIT, programs::TC_SERVICE_DELIVER])?;
    tc::call(ctx, next)
}

#[classifier]
pub fn tc_service_deliver(ctx: TcContext) -> i32 {
    tc::settle(try_tc_service_deliver(&ctx))
}

#[inline(always)]
fn try_tc_service_deliver(ctx: &TcContext) -> Result<i32, Reason> {
    let (mut skb, parked) = (Skb { ctx }, parked()?);
    let (target, ports) = (parked.target, [parked.source_port, parked.target_port]);
    let len = match ether_type(&skb) {
        Ok(()) => {
            let ip = Ipv4::parse_first(&skb, L3).map_err(|_| Reason::Truncated)?;
            let l4 = Transport::parse(&skb, L3, &ip).map_err(|_| Reason::Truncated)?;
            let src = if ip.src == target { ip.dst } else { ip.src };
            let ends = Rewrite { src, dst: target, src_port: ports[0], dst_port: ports[1] };
            rewrite(&mut skb, L3, &ip, &l4, &ends).ok_or(Reason::Truncated)?;
            ip.total_len
        }
        Err(_) => {
            let uplink = crate::six::uplink().ok_or(Reason::ProgramMissing)?;
            let header = Ipv6::parse(&skb, L3).map_err(|_| Reason::Truncated)?;
            let (ip, l4) = header.parse_first_transport(&skb, L3).map_err(|_| Reason::Truncated)?;
            let dst = uplink.ipv6_prefix.map_ipv4(target);
            if ip.src == dst {
                ipv6::snat(&mut skb, L3, &ip, &l4, ip.dst).ok_or(Reason::Truncated)?;
            }
            ipv6::dnat(&mut skb, L3, &ip, &l4, dst, ports).ok_or(Reason::Truncated)?;
            tc_six::age(ctx, &ip)?;
            ip.total_len as u16
        }
    };
    if parked.backend != BACKEND_NONE {
        count::backend(parked.backend, len, parked.opens != 0);
    }
    enter(ctx, target)
}

/// Sends the packet into an allocation on this node, or to the node's own stack.
#[inline(always)]
pub fn enter(ctx: &TcContext, to: Be32) -> Result<i32, Reason> {
    match endpoint(to) {
        Some(endpoint) => tc::enter(ctx, &endpoint),
        None => Ok(TC_ACT_UNSPEC),
    }
}

/// Forwards a later fragment of a datagram to the backend that its first fragment went to. Fails if that
/// backend is gone.
#[inline(always)]
pub fn follow(ctx: &TcContext, ip: &Ipv4, id: u32, uplink: &Uplink) -> Result<i32, Reason> {
    let backend = BACKENDS.get(id).filter(|backend| id != BACKEND_NONE && !entry::is_gone(backend));
    let backend = backend.ok_or(Reason::BackendDown)?;
    tc_veth::check_ttl(ip)?;
    if backend.flags & BACKEND_EXTERNAL != 0 {
        count::backend(id, ip.total_len, false);
        rewrite_addrs(&mut Skb { ctx }, L3, ip, uplink.addr, backend.addr).ok_or(Reason::Truncated)?;
        return Ok(tc_veth::by_routes(uplink.ifindex));
    }
    let len_max = mtu::to_node(backend.node, uplink);
    if backend.node != NODE_SELF && ip.total_len as u32 > len_max {
        return mtu::fragment(ctx, len_max);
    }
    count::backend(id, ip.total_len, false);
    if backend.node == NODE_SELF {
        let src = if ip.src == backend.addr { ip.dst } else { ip.src };
        rewrite_addrs(&mut Skb { ctx }, L3, ip, src, backend.addr).ok_or(Reason::Truncated)?;
        return enter(ctx, backend.addr);
    }
    tc::age(ctx)?;
    let target = Target { addr: backend.addr, port: backend.port, proto: ip.proto };
    let hash = FlowHash::of(ip.src, backend.port, ip.dst, backend.port);
    tc::encapsulate(ctx, Payload::ipv4(ip), uplink, backend.node, hash.tunnel_port(), Kind::Forward, target)?;
    Ok(tc_veth::into_tunnel(ctx, uplink))
}

/// Delivers a restored reply to its client on this node. The sender is parked.
#[classifier]
pub fn tc_inside(ctx: TcContext) -> i32 {
    tc::settle(try_tc_inside(&ctx))
}

#[inline(always)]
fn try_tc_inside(ctx: &TcContext) -> Result<i32, Reason> {
    let (mut skb, sender) = (Skb { ctx }, parked()?.target);
    if ether_type(&skb).is_ok() {
        let ip = Ipv4::parse_any(&skb, L3).map_err(|_| Reason::Truncated)?;
        if ip.src != ip.dst {
            return enter(ctx, ip.dst);
        }
        tc::send_to(ctx, &ip, sender)?;
        return enter(ctx, sender);
    }
    let uplink = crate::six::uplink().ok_or(Reason::ProgramMissing)?;
    let header = Ipv6::parse(&skb, L3).map_err(|_| Reason::Truncated)?;
    if header.src != header.dst {
        return enter(ctx, header.dst.embedded_ipv4());
    }
    let dst = uplink.ipv6_prefix.map_ipv4(sender);
    let led = match header.parse_first_transport(&skb, L3) {
        Ok((ip, l4)) => ipv6::dnat(&mut skb, L3, &ip, &l4, dst, [l4.src_port, l4.dst_port]),
        Err(Skip::Fragment) => put_destination(&mut skb, L3, dst),
        Err(_) => None,
    };
    led.ok_or(Reason::Truncated)?;
    enter(ctx, sender)
}
