//! Fragmented IPv4 datagrams. The first fragment has the ports and is forwarded like any packet; the others
//! follow it by what [`FRAGMENTS`] remembers. A fragment that arrives before the first is left to the network
//! stack, and counted.

use abi::{Backend, Fragment, FragmentKey, NODE_SELF, Reason, Uplink, VipKey, programs};
use aya_ebpf::{
    bindings::{BPF_ANY, xdp_action::XDP_PASS},
    macros::xdp,
    programs::XdpContext,
};
use packet::{Bytes, ENCAP, FlowHash, Ipv4, Kind, L3, Skip, Target, Transport, rewrite_addrs};

use crate::{
    count,
    deliver::arrive,
    entry,
    frame::{Frame, settle},
    listen,
    maps::{BACKENDS, FRAGMENTS, NODES},
    nat, near, policy,
    tell::way_to_be_cut,
    xdp_uplink::{self, Next, call, check_ttl, next_hop, send_out, send_to_node, uplink},
};

#[xdp(frags)]
pub fn xdp_fragment(ctx: XdpContext) -> u32 {
    settle(try_xdp_fragment(&ctx))
}

#[inline(always)]
fn try_xdp_fragment(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let Some(uplink) = uplink() else { return Ok(XDP_PASS) };
    match Ipv4::parse_first(&frame, L3) {
        Ok(ip) => on_first(&mut frame, ip, uplink),
        Err(Skip::Fragment) => on_later(&mut frame, uplink),
        Err(_) => Err(Reason::Truncated),
    }
}

/// The key that all fragments of a datagram share.
#[inline(always)]
pub fn key_of<B: Bytes + ?Sized>(frame: &B, ip: &Ipv4) -> Option<FragmentKey> {
    let id = u16::from_be_bytes(frame.get::<2>(L3 + 4)?) as u32;
    Some(FragmentKey { src: ip.src, dst: ip.dst, id, proto: ip.proto as u32 })
}

#[inline(always)]
fn on_first(frame: &mut Frame<'_>, ip: Ipv4, uplink: &'static Uplink) -> Result<u32, Reason> {
    let Ok(l4) = Transport::parse(frame, L3, &ip) else { return Err(Reason::Fragment) };
    let dialled = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = near::frontend(&dialled) else {
        return Ok(if nat::may_be_back(l4.dst_port) {
            call(frame, programs::SNAT_REPLY).unwrap_or(XDP_PASS)
        } else {
            XDP_PASS
        });
    };
    listen::about(ip.src, ip.dst, &l4);
    policy::check_client(&vip, ip.src)?;
    let choice = policy::choose(&vip, &ip, &l4);
    if choice.refused == 0 {
        let key = key_of(frame, &ip).ok_or(Reason::Truncated)?;
        let went = Fragment { backend: choice.id, ..Fragment::default() };
        let _ = FRAGMENTS.insert(key, went, BPF_ANY as u64);
    }
    match xdp_uplink::lead(frame, ip, l4, uplink, choice, policy::is_direct(&vip))? {
        Next::Done(action) => Ok(action),
        Next::Deliver(delivery) => delivery.deliver(frame),
    }
}

#[inline(always)]
fn on_later(frame: &mut Frame<'_>, uplink: &'static Uplink) -> Result<u32, Reason> {
    let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::Truncated)?;
    let key = key_of(frame, &ip).ok_or(Reason::Truncated)?;
    // SAFETY: copied at once; a piece of a datagram whose number was used again is its receiver's to refuse.
    let first = unsafe { FRAGMENTS.get(key) }.copied().ok_or(Reason::Fragment)?;
    if first.backend == abi::BACKEND_NONE {
        return nat::follow_back(frame, &ip, &first, uplink);
    }
    let id = first.backend;
    let backend = BACKENDS.get(id).filter(|backend| !entry::is_gone(backend)).ok_or(Reason::BackendDown)?;
    check_ttl(&ip)?;
    count::backend(id, ip.total_len, false);
    if backend.node == NODE_SELF {
        rewrite_addrs(frame, L3, &ip, ip.src, backend.addr).ok_or(Reason::Truncated)?;
        return arrive(frame, backend.addr, uplink, false);
    }
    if nat::is_needed(backend, ip.src) {
        let hop = next_hop(frame, uplink, [uplink.addr, backend.addr], ip.proto)?;
        rewrite_addrs(frame, L3, &ip, uplink.addr, backend.addr).ok_or(Reason::Truncated)?;
        return send_out(frame, uplink, hop);
    }
    to_node(frame, &ip, uplink, backend)
}

#[inline(always)]
fn to_node(frame: &mut Frame<'_>, ip: &Ipv4, uplink: &Uplink, backend: &Backend) -> Result<u32, Reason> {
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    if ip.total_len as usize + ENCAP > node.mtu(uplink) as usize {
        return way_to_be_cut(frame, uplink).ok_or(Reason::TooBig); // the sender was told for the first fragment
    }
    let target = Target { addr: backend.addr, port: backend.port, proto: ip.proto };
    let hash = FlowHash::of(ip.src, backend.port, ip.dst, backend.port);
    send_to_node(frame, ip, uplink, node, hash.tunnel_port(), target, Kind::Forward)
}
