//! An alternative to generic XDP for drivers without native XDP: the uplink's program at TC ingress, where GRO stays
//! on. `bpf-loader/benches/uplink` compares the two.
//!
//! It uses the same tables and tunnel as `xdp_uplink`, but only for what the benchmark sends: TCP over IPv4 to services
//! without a policy, whose backends are allocations. Everything else goes to the network stack. Agents never load it.

use crate::{
    shared::{admission::tail_call_state, backend_cache, lookup, maps::BACKENDS, metrics, mtu},
    tc::{self, Payload, Skb, pmtu, veth},
};
use abi::{BACKEND_NONE, Be32, NODE_SELF, Reason, TailCallState, Uplink, VipKey, VipValue, programs};
use aya_ebpf::{
    bindings::{BPF_F_ADJ_ROOM_FIXED_GSO, TC_ACT_UNSPEC},
    macros::classifier,
    programs::TcContext,
};
use packet::{GENEVE_PORT, Inner, Ipv4, Kind, L3, OUTER, Target, Transport, ether_type, parse_tunnel};

#[classifier]
pub fn bench_tc_ingress(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_ingress(&ctx))
}

#[inline(always)]
fn try_tc_ingress(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = lookup::uplink() else { return Ok(TC_ACT_UNSPEC) };
    tc::pull(ctx, tc::HEADERS);
    let Ok((ip, l4)) = headers(ctx) else { return Ok(TC_ACT_UNSPEC) };
    if !l4.is_tcp() && l4.dst_port == GENEVE_PORT && ip.dst == uplink.addr {
        return on_tunnel(ctx, ip.src, uplink);
    }
    match lookup::frontend(&VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 }) {
        Some(vip) => on_client(ctx, &vip, &ip, &l4, uplink),
        None => Ok(TC_ACT_UNSPEC),
    }
}

#[inline(always)]
fn headers(ctx: &TcContext) -> Result<(Ipv4, Transport), packet::Skip> {
    let skb = Skb { ctx };
    ether_type(&skb)?;
    let ip = Ipv4::parse(&skb, L3)?;
    Ok((ip, Transport::parse(&skb, L3, &ip)?))
}

#[inline(always)]
fn on_client(ctx: &TcContext, vip: &VipValue, ip: &Ipv4, l4: &Transport, uplink: &Uplink) -> Result<i32, Reason> {
    let choice = backend_cache::select(vip, ip, l4);
    let backend = BACKENDS.get(choice.id).filter(|_| choice.error == 0).ok_or(Reason::NoBackend)?;
    veth::check_ttl(ip)?;
    let target = Target { addr: backend.addr, port: backend.port_for(l4.dst_port), proto: l4.proto };
    if backend.node == NODE_SELF {
        choice.store(store_state(ip, l4, target, Be32::default())?);
        return tc::tail_call(ctx, programs::TC_SERVICE_ADMIT);
    }
    if pmtu::is_exceeded(ctx, ip.total_len as u32, mtu::to_node(backend.node, uplink)) {
        return Err(Reason::TooBig);
    }
    tc::dec_ttl(ctx)?;
    metrics::backend(choice.id, ip.total_len, choice.opens);
    tc::encapsulate(ctx, Payload::ipv4(ip), uplink, backend.node, choice.hash.tunnel_port(), Kind::Forward, target)?;
    Ok(veth::send_tunnelled(ctx, uplink))
}

#[inline(always)]
fn on_tunnel(ctx: &TcContext, peer: Be32, uplink: &Uplink) -> Result<i32, Reason> {
    tc::pull(ctx, OUTER + tc::HEADERS);
    let Ok(Inner { kind, target }) = parse_tunnel(&Skb { ctx }) else { return Ok(TC_ACT_UNSPEC) };
    lookup::node(peer).ok_or(Reason::TunnelPeerUnknown)?;
    let flags = BPF_F_ADJ_ROOM_FIXED_GSO as u64;
    ctx.adjust_room(-(OUTER as i32), tc::ADJ_ROOM_MAC, flags).map_err(|_| Reason::AdjustRoomFailed)?;
    let (ip, l4) = headers(ctx).map_err(|_| Reason::TunnelMalformed)?;
    veth::check_ttl(&ip)?;
    match kind {
        Kind::Forward => {
            store_state(&ip, &l4, target, peer).and_then(|_| tc::tail_call(ctx, programs::TC_SERVICE_ADMIT))
        }
        Kind::Reply => tc::dec_ttl(ctx).map(|()| veth::redirect_neigh(uplink.ifindex)),
        _ => Err(Reason::TunnelMalformed),
    }
}

/// Stores what the flow table needs in the tail call state.
#[inline(always)]
fn store_state(ip: &Ipv4, l4: &Transport, target: Target, entry: Be32) -> Result<&'static mut TailCallState, Reason> {
    let state = tail_call_state()?;
    *state = TailCallState {
        client: ip.src,
        dialled: ip.dst,
        client_port: l4.src_port,
        dialled_port: l4.dst_port,
        proto: l4.proto,
        flags: l4.flags,
        target: target.addr,
        target_port: target.port,
        entry,
        backend: BACKEND_NONE,
        ..TailCallState::default()
    };
    Ok(state)
}
