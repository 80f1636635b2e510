//! Per-packet load balancing for packets from an allocation to a service that the socket hooks did not translate.
//!
//! ```text
//! tc_veth ─ tc_service ───┬─ tunnel to the backend's node
//! tc_v6 ── tc_v6_service ─┴─ tc_service_admit ─ tc_service_deliver ─ a local allocation, or the node's own stack
//!                                                                     └─ tc_veth (reply) ─ tc_local_reply ─ the client
//! ```
//!
//! **An allocation may be its own backend** (hairpin). Its kernel drops packets that come from its own address, so the
//! dialled address becomes the packet's source. The reply then has the same address as source and destination, by which
//! [`tc_local_reply`] recognizes it.

use crate::{
    shared::{
        admission::{find_or_admit, reject_flow, tail_call_state},
        backend_cache::{self, CacheHandle, Choice},
        events, external_addrs,
        flow_table::Client,
        host_sockets, ip,
        lookup::{self, endpoint, fragment_key},
        maps::{BACKENDS, FRAGMENTS},
        metrics, mtu, policy, snat,
    },
    tc::{
        self, Payload, Skb,
        ipv6::{check_hop_limit, dec_hop_limit, payload_v6},
        offload, pmtu, veth,
    },
};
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

#[classifier]
pub fn tc_service(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_service(&ctx))
}

#[inline(always)]
fn try_tc_service(ctx: &TcContext) -> Result<i32, Reason> {
    let skb = Skb { ctx };
    let Some(uplink) = lookup::uplink() else { return Ok(TC_ACT_UNSPEC) };
    // The previous program has parsed the header and found the frontend, but the frontend may be gone by now.
    let ip = Ipv4::parse_first(&skb, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&skb, L3, &ip).map_err(|_| Reason::Truncated)?;
    let dialled = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&dialled) else { return Ok(TC_ACT_UNSPEC) };
    events::set_packet(ip.src, ip.dst, &l4);
    if host_sockets::owns(ctx, &vip, &ip, &l4) {
        return Ok(TC_ACT_UNSPEC);
    }
    let choice = policy::select(&vip, &ip, &l4);
    if choice.error != 0 {
        return reject(ctx, &ip, &l4, &dialled, reason_of(choice.error));
    }
    let backend = BACKENDS.get(choice.id).ok_or(Reason::RingCorrupt)?;
    if backend_cache::is_gone(backend) {
        return reject(ctx, &ip, &l4, &dialled, Reason::BackendDown);
    }
    veth::check_ttl(&ip)?;
    let is_too_long = pmtu::is_exceeded(ctx, ip.total_len as u32, mtu::to_node(backend.node, uplink));
    if is_too_long || Ipv4::parse(&skb, L3).is_err() {
        let key = fragment_key(&skb, &ip).ok_or(Reason::Truncated)?;
        let _ = FRAGMENTS.insert(key, Fragment { backend: choice.id, ..Fragment::default() }, BPF_ANY as u64);
    }
    if backend.flags & BACKEND_EXTERNAL != 0 {
        let base = TailCallState { client: ip.src, dialled: ip.dst, ..TailCallState::default() };
        return tail_call_with_flow(ctx, &choice, backend, &l4, base, programs::TC_SNAT);
    }
    if backend.node != NODE_SELF {
        if is_too_long {
            return pmtu::fragment(ctx, mtu::to_node(backend.node, uplink));
        }
        tc::dec_ttl(ctx)?;
        return to_node(ctx, Payload::ipv4(&ip), uplink, &choice, backend, &l4);
    }
    if !is_local(backend.addr, uplink) {
        return reject(ctx, &ip, &l4, &dialled, Reason::NotOurEndpoint);
    }
    let client = if backend.addr == ip.src { ip.dst } else { ip.src };
    let base = TailCallState { client, dialled: ip.dst, entry: uplink.addr, ..TailCallState::default() };
    tail_call_with_flow(ctx, &choice, backend, &l4, base, programs::TC_SERVICE_ADMIT)
}

/// Handles a datagram to the node's overlay address whose receiver would reply from the uplink's address: treated as
/// one to a service with that single instance. `base` has the client and the dialled address.
#[inline(always)]
pub fn to_wildcard_socket(
    ctx: &TcContext,
    base: TailCallState,
    l4: &Transport,
    uplink: &Uplink,
) -> Result<i32, Reason> {
    *tail_call_state()? = TailCallState {
        client_port: l4.src_port,
        dialled_port: l4.dst_port,
        proto: l4.proto,
        target: uplink.addr,
        target_port: l4.dst_port,
        entry: uplink.addr,
        ..base
    };
    tc::tail_call(ctx, programs::TC_SERVICE_ADMIT)
}

// Its body is force-inlined, like that of `xdp_uplink`.
#[classifier]
#[inline(always)]
pub fn tc_v6_service(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_v6_service(&ctx))
}

#[inline(always)]
fn try_tc_v6_service(ctx: &TcContext) -> Result<i32, Reason> {
    let mut skb = Skb { ctx };
    let Some(uplink) = lookup::uplink_v6() else { return Ok(TC_ACT_UNSPEC) };
    let header = Ipv6::parse(&skb, L3).map_err(|_| Reason::Truncated)?;
    let (ip, l4) =
        header.parse_first_transport(&skb, L3).and_then(ip::launder_offset).map_err(|_| Reason::Truncated)?;
    let Some(dialled) = external_addrs::ipv4_key(uplink, ip.dst) else { return Ok(TC_ACT_UNSPEC) };
    let key = VipKey { addr: dialled, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&key) else { return Ok(TC_ACT_UNSPEC) };
    events::set_packet_v6(ip.src, ip.dst, &l4);
    let cache_key = Digest::of(ip.src, uplink.seed).cache_key(l4.src_port, vip.frontend);
    if host_sockets::owns_v6(ctx, &vip, &ip, &l4, cache_key) {
        return Ok(TC_ACT_UNSPEC);
    }
    let slot = || ipv6::flow_hash(ip.src, l4.src_port, dialled, l4.dst_port).slot();
    let cache = CacheHandle::of(Digest::cache_hash(cache_key), cache_key);
    let client = policy::Client::of(ip.src.embedded_ipv4());
    let Some(choice) = policy::select_v6(&vip, &key, client, cache, slot, &l4) else { return Ok(TC_ACT_UNSPEC) };
    if choice.error != 0 {
        return reject_v6(ctx, &ip, &l4, &key, reason_of(choice.error));
    }
    let backend = BACKENDS.get(choice.id).ok_or(Reason::RingCorrupt)?;
    if backend_cache::is_gone(backend) {
        return reject_v6(ctx, &ip, &l4, &key, Reason::BackendDown);
    }
    check_hop_limit(&ip)?;
    if let Some(fragment) = FragmentHeader::parse(&skb, L3, &header) {
        let destination = Fragment { backend: choice.id, ..Fragment::default() };
        let _ = FRAGMENTS.insert(fragment.key(&header, uplink.seed), destination, BPF_ANY as u64);
    }
    let digest = Digest::of(ip.src, uplink.seed);
    if backend.flags & BACKEND_EXTERNAL != 0 {
        let client = snat::client_key_v6(digest);
        let base = TailCallState { client, digest: digest.word(), dialled, ..TailCallState::default() };
        return tail_call_with_flow(ctx, &choice, backend, &l4, base, programs::TC_SNAT);
    }
    if backend.node != NODE_SELF {
        let len_max = mtu::to_node(backend.node, uplink);
        if pmtu::is_exceeded(ctx, ip.total_len, len_max) {
            return pmtu::send_too_big(ctx, len_max);
        }
        if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
            let ports = [l4.src_port, l4.dst_port];
            ipv6::dnat(&mut skb, L3, &ip, &l4, uplink.ipv6_prefix.map_ipv4(dialled), ports).ok_or(Reason::Truncated)?;
            offload::repair_v6(ctx, ip.transport_offset(), &l4)?;
        }
        dec_hop_limit(ctx, &ip)?;
        return to_node(ctx, payload_v6(&ip), uplink, &choice, backend, &l4);
    }
    if !is_local(backend.addr, uplink) {
        return reject_v6(ctx, &ip, &l4, &key, Reason::NotOurEndpoint);
    }
    let client = if uplink.ipv6_prefix.map_ipv4(backend.addr) == ip.src { ip.dst } else { ip.src };
    let digest = Digest::of(client, uplink.seed).word();
    let base = TailCallState { digest, dialled, entry: uplink.addr, ..TailCallState::default() };
    tail_call_with_flow(ctx, &choice, backend, &l4, base, programs::TC_SERVICE_ADMIT)
}

/// The reason in [`Choice::error`].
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
fn is_local(backend: Be32, uplink: &Uplink) -> bool {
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
    metrics::backend(choice.id, payload.total_len as u16, choice.opens);
    // Never with DSR: outside the tunnel there is no route to the allocation.
    tc::encapsulate(ctx, payload, uplink, backend.node, choice.hash.tunnel_port(), Kind::Forward, target)?;
    Ok(veth::send_tunnelled(ctx, uplink))
}

#[inline(always)]
fn reject(ctx: &TcContext, ip: &Ipv4, l4: &Transport, dialled: &VipKey, reason: Reason) -> Result<i32, Reason> {
    let counted = reject_flow(ip.src, dialled, l4, reason)?;
    packet::reset(&mut Skb { ctx }, L3, ip, l4).ok_or(Reason::Truncated)?;
    offload::repair(ctx, l4)?;
    send_reset(ctx, RESET_LEN, counted, dialled)
}

#[inline(always)]
fn reject_v6(ctx: &TcContext, ip: &Ipv6, l4: &Transport, dialled: &VipKey, reason: Reason) -> Result<i32, Reason> {
    let counted = reject_flow(Be32::default(), dialled, l4, reason)?;
    ipv6::reset(&mut Skb { ctx }, L3, ip, l4).ok_or(Reason::Truncated)?;
    offload::repair_v6(ctx, ipv6::IPV6, l4)?;
    send_reset(ctx, ipv6::RESET_LEN, counted, dialled)
}

/// Sends a reset that was built from the packet back to the allocation.
#[inline(always)]
fn send_reset(ctx: &TcContext, len: usize, counted: Reason, dialled: &VipKey) -> Result<i32, Reason> {
    swap_macs(&mut Skb { ctx }).ok_or(Reason::Truncated)?;
    tc::resize(ctx, len).map_err(|_| Reason::AdjustRoomFailed)?;
    metrics::reset(counted, dialled);
    Ok(tc::reflect(ctx))
}

/// Stores what the flow table needs in the tail call state, and tail-calls `program`.
#[inline(always)]
fn tail_call_with_flow(
    ctx: &TcContext,
    choice: &Choice,
    backend: &Backend,
    l4: &Transport,
    base: TailCallState,
    program: u32,
) -> Result<i32, Reason> {
    let state = tail_call_state()?;
    *state = TailCallState {
        client_port: l4.src_port,
        dialled_port: l4.dst_port,
        proto: l4.proto,
        flags: l4.flags,
        target: backend.addr,
        target_port: backend.port_for(l4.dst_port),
        ..base
    };
    choice.store(state);
    tc::tail_call(ctx, program)
}

/// A client inside this node, as the flow table knows it: by IPv4 address, or by a digest of an IPv6 address.
#[derive(Clone, Copy)]
struct LocalClient {
    address: Be32,
    digest: u64,
}

impl LocalClient {
    /// One of two numbers, by the client's address family. Without a branch, which would double the paths that the
    /// verifier explores the flow table's code.
    #[inline(always)]
    fn pick(self, v4: u32, v6: u32) -> u32 {
        let is_v6 = (self.digest | barrier_var_u64(self.digest.wrapping_neg())) >> 63;
        let mask = barrier_var_u64(is_v6.wrapping_neg()) as u32;
        v4 & !mask | v6 & mask
    }
}

impl Client for LocalClient {
    #[inline(always)]
    fn key(self, port: Be16, backend: Be32, backend_port: Be16, proto: u8) -> FlowKey {
        let v4 = self.address.key(port, backend, backend_port, proto);
        let v6 = Digest::from_word(self.digest).key(port, backend, backend_port, proto);
        let ports = |key: &FlowKey| key.client_port.raw() as u32 | (key.backend_port.raw() as u32) << 16;
        let (client, ports) = (self.pick(v4.client.raw(), v6.client.raw()), self.pick(ports(&v4), ports(&v6)));
        let (client_port, backend_port) = (Be16::from_raw(ports as u16), Be16::from_raw((ports >> 16) as u16));
        FlowKey { client: Be32::from_raw(client), client_port, backend_port, ..v4 }
    }

    #[inline(always)]
    fn hint(self) -> Be32 {
        Be32::from_raw(self.pick(self.address.raw(), Digest::from_word(self.digest).hint().raw()))
    }
}

/// As `xdp_admit`, for packets under TC.
#[classifier]
pub fn tc_service_admit(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_service_admit(&ctx))
}

#[inline(always)]
fn try_tc_service_admit(ctx: &TcContext) -> Result<i32, Reason> {
    let state = tail_call_state()?;
    let client = LocalClient { address: state.client, digest: state.digest };
    let next = find_or_admit(state, client, [programs::TC_SERVICE_ADMIT, programs::TC_SERVICE_DELIVER])?;
    tc::tail_call(ctx, next)
}

#[classifier]
pub fn tc_service_deliver(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_service_deliver(&ctx))
}

#[inline(always)]
fn try_tc_service_deliver(ctx: &TcContext) -> Result<i32, Reason> {
    let (mut skb, state) = (Skb { ctx }, tail_call_state()?);
    let (target, ports) = (state.target, [state.source_port, state.target_port]);
    let len = match ether_type(&skb) {
        Ok(()) => {
            let ip = Ipv4::parse_first(&skb, L3).map_err(|_| Reason::Truncated)?;
            let l4 = Transport::parse(&skb, L3, &ip).map_err(|_| Reason::Truncated)?;
            let src = if ip.src == target { ip.dst } else { ip.src };
            let ends = Rewrite { src, dst: target, src_port: ports[0], dst_port: ports[1] };
            rewrite(&mut skb, L3, &ip, &l4, &ends).ok_or(Reason::Truncated)?;
            offload::repair(ctx, &l4)?;
            ip.total_len
        }
        Err(_) => {
            let uplink = lookup::uplink_v6().ok_or(Reason::ProgramMissing)?;
            let header = Ipv6::parse(&skb, L3).map_err(|_| Reason::Truncated)?;
            let (ip, l4) =
                header.parse_first_transport(&skb, L3).and_then(ip::launder_offset).map_err(|_| Reason::Truncated)?;
            let dst = uplink.ipv6_prefix.map_ipv4(target);
            if ip.src == dst {
                ipv6::snat(&mut skb, L3, &ip, &l4, ip.dst).ok_or(Reason::Truncated)?;
            }
            ipv6::dnat(&mut skb, L3, &ip, &l4, dst, ports).ok_or(Reason::Truncated)?;
            offload::repair_v6(ctx, ip.transport_offset(), &l4)?;
            dec_hop_limit(ctx, &ip)?;
            ip.total_len as u16
        }
    };
    if state.backend != BACKEND_NONE {
        metrics::backend(state.backend, len, state.opens != 0);
    }
    deliver_to(ctx, target)
}

/// Sends the packet into an allocation on this node, or to the node's own stack.
#[inline(always)]
pub fn deliver_to(ctx: &TcContext, to: Be32) -> Result<i32, Reason> {
    match endpoint(to) {
        Some(endpoint) => tc::to_endpoint(ctx, &endpoint),
        None => Ok(TC_ACT_UNSPEC),
    }
}

/// Forwards a later fragment of a datagram to the backend that its first fragment went to. Fails if that
/// backend is gone.
#[inline(always)]
pub fn on_later_fragment(ctx: &TcContext, ip: &Ipv4, id: u32, uplink: &Uplink) -> Result<i32, Reason> {
    let backend = BACKENDS.get(id).filter(|backend| id != BACKEND_NONE && !backend_cache::is_gone(backend));
    let backend = backend.ok_or(Reason::BackendDown)?;
    veth::check_ttl(ip)?;
    if backend.flags & BACKEND_EXTERNAL != 0 {
        metrics::backend(id, ip.total_len, false);
        rewrite_addrs(&mut Skb { ctx }, L3, ip, uplink.addr, backend.addr).ok_or(Reason::Truncated)?;
        return Ok(veth::redirect_neigh(uplink.ifindex));
    }
    let len_max = mtu::to_node(backend.node, uplink);
    if backend.node != NODE_SELF && ip.total_len as u32 > len_max {
        return pmtu::fragment(ctx, len_max);
    }
    metrics::backend(id, ip.total_len, false);
    if backend.node == NODE_SELF {
        let src = if ip.src == backend.addr { ip.dst } else { ip.src };
        rewrite_addrs(&mut Skb { ctx }, L3, ip, src, backend.addr).ok_or(Reason::Truncated)?;
        return deliver_to(ctx, backend.addr);
    }
    tc::dec_ttl(ctx)?;
    let target = Target { addr: backend.addr, port: backend.port, proto: ip.proto };
    let hash = FlowHash::of(ip.src, backend.port, ip.dst, backend.port);
    tc::encapsulate(ctx, Payload::ipv4(ip), uplink, backend.node, hash.tunnel_port(), Kind::Forward, target)?;
    Ok(veth::send_tunnelled(ctx, uplink))
}

/// Delivers a reverse-translated reply to its client on this node. The sender is in the tail call state.
#[classifier]
pub fn tc_local_reply(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_local_reply(&ctx))
}

#[inline(always)]
fn try_tc_local_reply(ctx: &TcContext) -> Result<i32, Reason> {
    let (mut skb, sender) = (Skb { ctx }, tail_call_state()?.target);
    if ether_type(&skb).is_ok() {
        let ip = Ipv4::parse_any(&skb, L3).map_err(|_| Reason::Truncated)?;
        if ip.src != ip.dst {
            return deliver_to(ctx, ip.dst);
        }
        tc::set_destination_addr(ctx, &ip, sender)?;
        return deliver_to(ctx, sender);
    }
    let uplink = lookup::uplink_v6().ok_or(Reason::ProgramMissing)?;
    let header = Ipv6::parse(&skb, L3).map_err(|_| Reason::Truncated)?;
    if header.src != header.dst {
        return deliver_to(ctx, header.dst.embedded_ipv4());
    }
    let dst = uplink.ipv6_prefix.map_ipv4(sender);
    match header.parse_first_transport(&skb, L3).and_then(ip::launder_offset) {
        Ok((ip, l4)) => {
            ipv6::dnat(&mut skb, L3, &ip, &l4, dst, [l4.src_port, l4.dst_port]).ok_or(Reason::Truncated)?;
            offload::repair_v6(ctx, ip.transport_offset(), &l4)?;
        }
        Err(Skip::Fragment) => put_destination(&mut skb, L3, dst).ok_or(Reason::Truncated)?,
        Err(_) => return Err(Reason::Truncated),
    }
    deliver_to(ctx, sender)
}
