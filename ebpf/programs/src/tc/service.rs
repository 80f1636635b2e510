//! Per-packet load balancing for packets from an allocation to a service that the socket hooks did
//! not translate.
//!
//! ```text
//! tc_veth ─ tc_service ───┬─ tunnel to the backend's node
//! tc_v6 ── tc_v6_service ─┴─ tc_service_admit ─ tc_service_deliver ─ a local allocation, or the node's own stack
//!                                                                     └─ tc_veth (reply) ─ tc_local_reply ─ the client
//! ```
//!
//! **An allocation may be its own backend** (hairpin). Its kernel drops packets that come from its
//! own address, so the original destination becomes the packet's source. The translated reply then
//! has the same address as source and destination, by which [`tc_local_reply`] recognizes it.

use crate::{
    shared::{
        admission::{NextPrograms, find_or_admit, reject_flow, tail_call_state},
        backend_cache::{self, CacheHandle, Choice},
        external_addrs,
        flow_table::Client,
        host_sockets, ip,
        lookup::{self, endpoint, fragment_key},
        maps::{BACKENDS, FRAGMENTS},
        mtu, policy, snat,
        telemetry::{events, metrics},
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

/// Selects the backend for an allocation's IPv4 packet to a service, and sends the packet on its
/// way.
#[classifier]
pub fn tc_service(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_service(&ctx))
}

#[inline(always)]
fn try_tc_service(ctx: &TcContext) -> Result<i32, Reason> {
    let skb = Skb { ctx };
    let Some(uplink) = lookup::uplink() else { return Ok(TC_ACT_UNSPEC) };
    // The previous program has parsed the header and found the frontend, but the frontend may be
    // gone by now.
    let ip = Ipv4::parse_first(&skb, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&skb, L3, &ip).map_err(|_| Reason::Truncated)?;
    let original_dst = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&original_dst) else { return Ok(TC_ACT_UNSPEC) };
    events::set_packet(ip.src, ip.dst, &l4);
    // Connections that are older than the service stay with the node's own stack.
    if host_sockets::owns(ctx, &vip, &ip, &l4) {
        return Ok(TC_ACT_UNSPEC);
    }

    // Select a backend, and reject the packet if it cannot go there.
    let choice = policy::select(&vip, &ip, &l4, || true);
    if choice.error != 0 {
        return reject(ctx, &ip, &l4, &original_dst, reason_of(choice.error));
    }
    let backend = BACKENDS.get(choice.id).ok_or(Reason::RingCorrupt)?;
    if backend_cache::is_gone(backend) {
        return reject(ctx, &ip, &l4, &original_dst, Reason::BackendDown);
    }
    veth::check_ttl(&ip)?;

    // If the packet is a first fragment or is about to become one, record its backend for the later
    // fragments.
    let is_too_long = pmtu::is_exceeded(ctx, ip.total_len as u32, mtu::to_node(backend.node, uplink));
    if is_too_long || Ipv4::parse(&skb, L3).is_err() {
        let key = fragment_key(&skb, &ip).ok_or(Reason::Truncated)?;
        let _ = FRAGMENTS.insert(key, Fragment { backend: choice.id, ..Fragment::default() }, BPF_ANY as u64);
    }

    // An external backend: the flow needs a SNAT port.
    if backend.flags & BACKEND_EXTERNAL != 0 {
        let base = TailCallState { client: ip.src, original_dst: ip.dst, ..TailCallState::default() };
        return tail_call_with_flow(ctx, &choice, backend, &l4, base, programs::TC_SNAT);
    }

    // A backend on another node: the packet goes through the tunnel untranslated.
    if backend.node != NODE_SELF {
        if is_too_long {
            return pmtu::fragment(ctx, mtu::to_node(backend.node, uplink));
        }
        tc::dec_ttl(ctx)?;
        return to_node(ctx, Payload::ipv4(&ip), uplink, &choice, backend, &l4);
    }

    // A local backend: the flow goes into the flow table. If the backend is the sender itself, it
    // sees the original destination as its client.
    if !is_local(backend.addr, uplink) {
        return reject(ctx, &ip, &l4, &original_dst, Reason::NotOurEndpoint);
    }
    let client = if backend.addr == ip.src { ip.dst } else { ip.src };
    let base = TailCallState { client, original_dst: ip.dst, entry: uplink.addr, ..TailCallState::default() };
    tail_call_with_flow(ctx, &choice, backend, &l4, base, programs::TC_SERVICE_ADMIT)
}

/// Handles a datagram to the node's overlay address whose receiver would reply from the uplink's
/// address. It is treated like a datagram to a service with that single instance, so that the reply
/// is translated. `base` has the client and the original destination.
#[inline(always)]
pub fn to_wildcard_socket(
    ctx: &TcContext,
    base: TailCallState,
    l4: &Transport,
    uplink: &Uplink,
) -> Result<i32, Reason> {
    *tail_call_state()? = TailCallState {
        client_port: l4.src_port,
        original_dst_port: l4.dst_port,
        proto: l4.proto,
        target: uplink.addr,
        target_port: l4.dst_port,
        entry: uplink.addr,
        ..base
    };
    tc::tail_call(ctx, programs::TC_SERVICE_ADMIT)
}

/// As [`tc_service`], for IPv6.
// Inlining is forced for the same reason as in `xdp_uplink`.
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
    let Some(original_dst) = external_addrs::ipv4_key(uplink, ip.dst) else { return Ok(TC_ACT_UNSPEC) };
    let key = VipKey { addr: original_dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&key) else { return Ok(TC_ACT_UNSPEC) };
    events::set_packet_v6(ip.src, ip.dst, &l4);
    let cache_key = Digest::of(ip.src, uplink.seed).cache_key(l4.src_port, vip.frontend);
    // Connections that are older than the service stay with the node's own stack.
    if host_sockets::owns_v6(ctx, &vip, &ip, &l4, cache_key) {
        return Ok(TC_ACT_UNSPEC);
    }

    // Select a backend, and reject the packet if it cannot go there.
    let slot = || ipv6::flow_hash(ip.src, l4.src_port, original_dst, l4.dst_port).slot();
    let cache = CacheHandle::of(Digest::cache_hash(cache_key), cache_key);
    let client = policy::Client::of(ip.src.embedded_ipv4());
    let Some(choice) = policy::select_v6(&vip, &key, client, cache, slot, &l4, || true) else {
        return Ok(TC_ACT_UNSPEC);
    };
    if choice.error != 0 {
        return reject_v6(ctx, &ip, &l4, &key, reason_of(choice.error));
    }
    let backend = BACKENDS.get(choice.id).ok_or(Reason::RingCorrupt)?;
    if backend_cache::is_gone(backend) {
        return reject_v6(ctx, &ip, &l4, &key, Reason::BackendDown);
    }
    check_hop_limit(&ip)?;

    // If the packet is a first fragment, record its backend for the later fragments.
    if let Some(fragment) = FragmentHeader::parse(&skb, L3, &header) {
        let destination = Fragment { backend: choice.id, ..Fragment::default() };
        let _ = FRAGMENTS.insert(fragment.key(&header, uplink.seed), destination, BPF_ANY as u64);
    }

    // An external backend: the flow needs a SNAT port.
    let digest = Digest::of(ip.src, uplink.seed);
    if backend.flags & BACKEND_EXTERNAL != 0 {
        let client = snat::client_key_v6(digest);
        let base = TailCallState { client, digest: digest.word(), original_dst, ..TailCallState::default() };
        return tail_call_with_flow(ctx, &choice, backend, &l4, base, programs::TC_SNAT);
    }

    // A backend on another node: the packet goes through the tunnel, addressed to a mapped address.
    if backend.node != NODE_SELF {
        let len_max = mtu::to_node(backend.node, uplink);
        if pmtu::is_exceeded(ctx, ip.total_len, len_max) {
            return pmtu::send_too_big(ctx, len_max);
        }
        if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
            let ports = [l4.src_port, l4.dst_port];
            ipv6::dnat(&mut skb, L3, &ip, &l4, uplink.ipv6_prefix.map_ipv4(original_dst), ports)
                .ok_or(Reason::Truncated)?;
            offload::repair_v6(ctx, ip.transport_offset(), &l4)?;
        }
        dec_hop_limit(ctx, &ip)?;
        return to_node(ctx, payload_v6(&ip), uplink, &choice, backend, &l4);
    }

    // A local backend: the flow goes into the flow table. If the backend is the sender itself, it
    // sees the original destination as its client.
    if !is_local(backend.addr, uplink) {
        return reject_v6(ctx, &ip, &l4, &key, Reason::NotOurEndpoint);
    }
    let client = if uplink.ipv6_prefix.map_ipv4(backend.addr) == ip.src { ip.dst } else { ip.src };
    let digest = Digest::of(client, uplink.seed).word();
    let base = TailCallState { digest, original_dst, entry: uplink.addr, ..TailCallState::default() };
    tail_call_with_flow(ctx, &choice, backend, &l4, base, programs::TC_SERVICE_ADMIT)
}

/// The reason in [`Choice::error`].
#[inline(always)]
fn reason_of(code: u32) -> Reason {
    match code - 1 {
        number if number == Reason::NoBackend as u32 => Reason::NoBackend,
        number if number == Reason::BackendDown as u32 => Reason::BackendDown,
        number if number == Reason::SourceDenied as u32 => Reason::SourceDenied,
        _ => Reason::RingCorrupt,
    }
}

/// Whether this node has the backend: in its own network namespace, or in one of its allocations.
#[inline(always)]
fn is_local(backend: Be32, uplink: &Uplink) -> bool {
    backend == uplink.addr || endpoint(backend).is_some()
}

/// Counts the packet and tunnels it to its backend's node.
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
    metrics::backend(choice.id, payload.total_len as u16, choice.is_new_flow);
    // DSR is never used here, because outside the tunnel there is no route to the allocation.
    tc::encapsulate(ctx, payload, uplink, backend.node, choice.hash.tunnel_port(), Kind::Forward, target)?;
    Ok(veth::send_tunnelled(ctx, uplink))
}

/// Resets the connection of a packet without a backend, or drops the packet; see [`reject_flow`].
#[inline(always)]
fn reject(ctx: &TcContext, ip: &Ipv4, l4: &Transport, original_dst: &VipKey, reason: Reason) -> Result<i32, Reason> {
    let counted = reject_flow(ip.src, original_dst, l4, reason)?;
    packet::reset(&mut Skb { ctx }, L3, ip, l4).ok_or(Reason::Truncated)?;
    offload::repair(ctx, l4)?;
    send_reset(ctx, RESET_LEN, counted, original_dst)
}

/// As [`reject`], for IPv6.
#[inline(always)]
fn reject_v6(ctx: &TcContext, ip: &Ipv6, l4: &Transport, original_dst: &VipKey, reason: Reason) -> Result<i32, Reason> {
    let counted = reject_flow(Be32::default(), original_dst, l4, reason)?;
    ipv6::reset(&mut Skb { ctx }, L3, ip, l4).ok_or(Reason::Truncated)?;
    offload::repair_v6(ctx, ipv6::IPV6, l4)?;
    send_reset(ctx, ipv6::RESET_LEN, counted, original_dst)
}

/// Sends a reset that was built from the packet back to the allocation.
#[inline(always)]
fn send_reset(ctx: &TcContext, len: usize, counted: Reason, original_dst: &VipKey) -> Result<i32, Reason> {
    swap_macs(&mut Skb { ctx }).ok_or(Reason::Truncated)?;
    tc::resize(ctx, len).map_err(|_| Reason::AdjustRoomFailed)?;
    metrics::reset(counted, original_dst);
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
        original_dst_port: l4.dst_port,
        proto: l4.proto,
        flags: l4.flags,
        target: backend.addr,
        target_port: backend.port_for(l4.dst_port),
        ..base
    };
    choice.store(state);
    tc::tail_call(ctx, program)
}

/// A client inside this node, as the flow table knows it: by IPv4 address, or by a digest of an
/// IPv6 address.
#[derive(Clone, Copy)]
struct LocalClient {
    address: Be32,
    /// Zero for an IPv4 client.
    digest: u64,
}

impl LocalClient {
    /// Returns one of two numbers, by the client's address family. It has no branch, which would
    /// make the verifier explore the flow table's code twice.
    #[inline(always)]
    fn pick(self, v4: u32, v6: u32) -> u32 {
        // `x | -x` has its highest bit set unless `x` is zero. The barriers keep the compiler from
        // turning this back into a branch.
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
        let client = self.pick(v4.client.raw(), v6.client.raw());
        let ports = self.pick(ports(&v4), ports(&v6));
        let client_port = Be16::from_raw(ports as u16);
        let backend_port = Be16::from_raw((ports >> 16) as u16);
        FlowKey { client: Be32::from_raw(client), client_port, backend_port, ..v4 }
    }

    #[inline(always)]
    fn alias_addr(self) -> Be32 {
        Be32::from_raw(self.pick(self.address.raw(), Digest::from_word(self.digest).alias_addr().raw()))
    }
}

/// Inserts the packet's flow into the flow table, unless it is there. It is the counterpart of
/// `xdp_admit`, for both address families.
#[classifier]
pub fn tc_service_admit(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_service_admit(&ctx))
}

#[inline(always)]
fn try_tc_service_admit(ctx: &TcContext) -> Result<i32, Reason> {
    let state = tail_call_state()?;
    let client = LocalClient { address: state.client, digest: state.digest };
    let next = find_or_admit(
        state,
        client,
        NextPrograms { retry: programs::TC_SERVICE_ADMIT, done: programs::TC_SERVICE_DELIVER },
    )?;
    tc::tail_call(ctx, next)
}

/// Translates a packet whose flow was admitted, and delivers it to its local backend.
#[classifier]
pub fn tc_service_deliver(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_service_deliver(&ctx))
}

#[inline(always)]
fn try_tc_service_deliver(ctx: &TcContext) -> Result<i32, Reason> {
    let mut skb = Skb { ctx };
    let state = tail_call_state()?;
    let target = state.target;
    let ports = [state.source_port, state.target_port];
    // In both families, a backend that is the sender itself gets the original destination as the
    // packet's source.
    let len = match ether_type(&skb) {
        Ok(()) => {
            let ip = Ipv4::parse_first(&skb, L3).map_err(|_| Reason::Truncated)?;
            let l4 = Transport::parse(&skb, L3, &ip).map_err(|_| Reason::Truncated)?;
            let src = if ip.src == target { ip.dst } else { ip.src };
            let translated = Rewrite { src, dst: target, src_port: ports[0], dst_port: ports[1] };
            rewrite(&mut skb, L3, &ip, &l4, &translated).ok_or(Reason::Truncated)?;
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
    // A datagram to a wildcard socket has no backend to count it for.
    if state.backend != BACKEND_NONE {
        metrics::backend(state.backend, len, state.is_new_flow != 0);
    }
    deliver_to(ctx, target)
}

/// Sends the packet into an allocation on this node, or to the node's own stack.
#[inline(always)]
pub fn deliver_to(ctx: &TcContext, dst: Be32) -> Result<i32, Reason> {
    match endpoint(dst) {
        Some(endpoint) => tc::to_endpoint(ctx, &endpoint),
        None => Ok(TC_ACT_UNSPEC),
    }
}

/// Forwards a later fragment of a datagram to the backend that its first fragment went to. Fails if
/// that backend is gone.
#[inline(always)]
pub fn on_later_fragment(ctx: &TcContext, ip: &Ipv4, id: u32, uplink: &Uplink) -> Result<i32, Reason> {
    let backend = BACKENDS.get(id).filter(|backend| id != BACKEND_NONE && !backend_cache::is_gone(backend));
    let backend = backend.ok_or(Reason::BackendDown)?;
    veth::check_ttl(ip)?;

    // The fragment has no ports, so only its addresses are translated.
    if backend.flags & BACKEND_EXTERNAL != 0 {
        metrics::later_fragment(id, ip.total_len);
        rewrite_addrs(&mut Skb { ctx }, L3, ip, uplink.addr, backend.addr).ok_or(Reason::Truncated)?;
        return Ok(veth::redirect_neigh(uplink.ifindex));
    }
    let len_max = mtu::to_node(backend.node, uplink);
    if backend.node != NODE_SELF && ip.total_len as u32 > len_max {
        return pmtu::fragment(ctx, len_max);
    }
    metrics::later_fragment(id, ip.total_len);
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

/// Delivers a reverse-translated reply to its client on this node. The sender is in the tail call
/// state.
#[classifier]
pub fn tc_local_reply(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_local_reply(&ctx))
}

#[inline(always)]
fn try_tc_local_reply(ctx: &TcContext) -> Result<i32, Reason> {
    let mut skb = Skb { ctx };
    let sender = tail_call_state()?.target;
    // A reply with the same source and destination is a hairpin: its real client is its sender.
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
