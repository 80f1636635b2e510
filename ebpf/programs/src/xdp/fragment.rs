//! Fragmented IPv4 datagrams. The first fragment has the ports and is forwarded like any packet; the others
//! follow it by what [`FRAGMENTS`] remembers. A fragment that arrives before the first is left to the network
//! stack, and counted.

use crate::{
    shared::{
        backend_cache, events,
        lookup::{self, fragment_key, uplink},
        maps::{BACKENDS, FRAGMENTS, NODES},
        metrics, policy, snat,
    },
    xdp::{
        forward::{check_ttl, deliver_to, next_hop, send_out, send_to_node},
        frame::{Frame, tail_call, verdict},
        icmp_error::redirect_for_fragmentation,
        snat::on_later_reply_fragment,
        uplink::{self, Next},
    },
};
use abi::{Backend, Fragment, NODE_SELF, Reason, Uplink, VipKey, programs};
use aya_ebpf::{
    bindings::{BPF_ANY, xdp_action::XDP_PASS},
    macros::xdp,
    programs::XdpContext,
};
use packet::{ENCAP, FlowHash, Ipv4, Kind, L3, Skip, Target, Transport, rewrite_addrs};

#[xdp(frags)]
pub fn xdp_fragment(ctx: XdpContext) -> u32 {
    verdict(try_xdp_fragment(&ctx))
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

#[inline(always)]
fn on_first(frame: &mut Frame<'_>, ip: Ipv4, uplink: &'static Uplink) -> Result<u32, Reason> {
    let Ok(l4) = Transport::parse(frame, L3, &ip) else { return Err(Reason::Fragment) };
    let dialled = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&dialled) else {
        return Ok(if snat::is_snat_port(l4.dst_port) {
            tail_call(frame, programs::SNAT_REPLY).unwrap_or(XDP_PASS)
        } else {
            XDP_PASS
        });
    };
    events::set_packet(ip.src, ip.dst, &l4);
    policy::check_client(&vip, ip.src)?;
    let choice = policy::select(&vip, &ip, &l4);
    if choice.error == 0 {
        let key = fragment_key(frame, &ip).ok_or(Reason::Truncated)?;
        let destination = Fragment { backend: choice.id, ..Fragment::default() };
        let _ = FRAGMENTS.insert(key, destination, BPF_ANY as u64);
    }
    match uplink::load_balance(frame, ip, l4, uplink, choice, policy::is_dsr(&vip))? {
        Next::Done(action) => Ok(action),
        Next::Deliver(delivery) => delivery.deliver(frame),
    }
}

#[inline(always)]
fn on_later(frame: &mut Frame<'_>, uplink: &'static Uplink) -> Result<u32, Reason> {
    let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::Truncated)?;
    let key = fragment_key(frame, &ip).ok_or(Reason::Truncated)?;
    // SAFETY: copied at once; if the IP id was reused, the receiver's reassembly rejects the fragment.
    let first = unsafe { FRAGMENTS.get(key) }.copied().ok_or(Reason::Fragment)?;
    if first.backend == abi::BACKEND_NONE {
        return on_later_reply_fragment(frame, &ip, &first, uplink);
    }
    let id = first.backend;
    let backend = BACKENDS.get(id).filter(|backend| !backend_cache::is_gone(backend)).ok_or(Reason::BackendDown)?;
    check_ttl(&ip)?;
    metrics::backend(id, ip.total_len, false);
    if backend.node == NODE_SELF {
        rewrite_addrs(frame, L3, &ip, ip.src, backend.addr).ok_or(Reason::Truncated)?;
        return deliver_to(frame, backend.addr, uplink, false);
    }
    if snat::is_needed(backend, ip.src) {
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
        return redirect_for_fragmentation(frame, uplink).ok_or(Reason::TooBig); // the first fragment caused an ICMP error
    }
    let target = Target { addr: backend.addr, port: backend.port, proto: ip.proto };
    let hash = FlowHash::of(ip.src, backend.port, ip.dst, backend.port);
    send_to_node(frame, ip, uplink, node, hash.tunnel_port(), target, Kind::Forward)
}
