//! Fragmented IPv4 datagrams, which are forwarded without reassembly.
//!
//! The first fragment has the ports and is balanced like any packet. [`FRAGMENTS`] remembers where
//! it went, and the later fragments follow it. A fragment that arrives before the first is counted
//! and left to the network stack.

use crate::{
    shared::{
        backend_cache, firewall,
        lookup::{self, fragment_key, uplink},
        maps::{BACKENDS, FRAGMENTS, NODES},
        policy, snat,
        telemetry::{events, metrics},
    },
    uplink::{
        classify::{self, Next},
        forward::{Arrival, Peer, check_ttl, deliver_to, route, send_to_node},
        frame::{Frame, PASS, entry_points, tail_call},
        icmp_error::redirect_for_fragmentation,
        snat::on_later_reply_fragment,
    },
};
use abi::{Backend, Fragment, NODE_SELF, Reason, Uplink, VipKey, programs};
use aya_ebpf::bindings::BPF_ANY;
use packet::{ENCAP, FlowHash, Ipv4, Kind, L3, Skip, Target, Transport, rewrite_addrs};

entry_points! {
    /// Handles every IPv4 fragment that arrives at the uplink outside a tunnel.
    xdp_fragment, tc_in_fragment => try_fragment
}

#[inline(always)]
fn try_fragment(frame: &mut impl Frame) -> Result<u32, Reason> {
    let Some(uplink) = uplink() else { return Ok(PASS) };
    match Ipv4::parse_first(frame, L3) {
        Ok(ip) => on_first_fragment(frame, ip, uplink),
        Err(Skip::Fragment) => on_later_fragment(frame, uplink),
        Err(_) => Err(Reason::Truncated),
    }
}

/// Balances the first fragment, and records its backend for the later ones.
#[inline(always)]
fn on_first_fragment(frame: &mut impl Frame, ip: Ipv4, uplink: &'static Uplink) -> Result<u32, Reason> {
    let Ok(l4) = Transport::parse(frame, L3, &ip) else { return Err(Reason::Fragment) };
    let original_dst = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::frontend(&original_dst) else {
        // The datagram is for no service, but it may be the reply of an external backend.
        return Ok(if snat::is_snat_port(l4.dst_port) {
            tail_call(frame, programs::SNAT_REPLY).unwrap_or(PASS)
        } else {
            PASS
        });
    };
    events::set_packet(ip.src, ip.dst, &l4);
    policy::check_client(&vip, ip.src)?;
    let choice = policy::select(&vip, &ip, &l4, || firewall::admits(&vip, &original_dst, ip.src));
    if choice.error == 0 {
        let key = fragment_key(frame, &ip).ok_or(Reason::Truncated)?;
        let destination = Fragment { backend: choice.id, ..Fragment::default() };
        let _ = FRAGMENTS.insert(key, destination, BPF_ANY as u64);
    }
    match classify::load_balance(frame, ip, l4, uplink, choice, policy::is_dsr(&vip))? {
        Next::Done(action) => Ok(action),
        Next::Deliver(delivery) => delivery.deliver(frame),
    }
}

/// Sends a later fragment to where the first fragment of its datagram went.
#[inline(always)]
fn on_later_fragment(frame: &mut impl Frame, uplink: &'static Uplink) -> Result<u32, Reason> {
    let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::Truncated)?;
    let key = fragment_key(frame, &ip).ok_or(Reason::Truncated)?;
    // SAFETY: the value is copied at once; if the IP id was reused, the receiver's reassembly
    // rejects the fragment.
    let first = unsafe { FRAGMENTS.get(key) }.copied().ok_or(Reason::Fragment)?;
    // An entry without a backend was made for the reply of an external backend.
    if first.backend == abi::BACKEND_NONE {
        return on_later_reply_fragment(frame, &ip, &first, uplink);
    }
    let id = first.backend;
    let backend = BACKENDS.get(id).filter(|backend| !backend_cache::is_gone(backend)).ok_or(Reason::BackendDown)?;
    check_ttl(&ip)?;
    metrics::later_fragment(id, ip.total_len);

    // The fragment has no ports, so only its addresses are translated.
    if backend.node == NODE_SELF {
        rewrite_addrs(frame, L3, &ip, ip.src, backend.addr).ok_or(Reason::Truncated)?;
        return deliver_to(frame, backend.addr, uplink, Arrival::Direct);
    }
    if snat::is_needed(backend, ip.src) {
        rewrite_addrs(frame, L3, &ip, uplink.addr, backend.addr).ok_or(Reason::Truncated)?;
        return route(frame, uplink, [uplink.addr, backend.addr], ip.proto, Peer::Backend);
    }
    to_node(frame, &ip, uplink, backend)
}

/// Tunnels a later fragment to its backend's node.
#[inline(always)]
fn to_node(frame: &mut impl Frame, ip: &Ipv4, uplink: &Uplink, backend: &Backend) -> Result<u32, Reason> {
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    if ip.total_len as usize + ENCAP > node.mtu(uplink) as usize {
        // No ICMP error is sent here, because the first fragment has caused one already.
        return redirect_for_fragmentation(frame, uplink).ok_or(Reason::TooBig);
    }
    let target = Target { addr: backend.addr, port: backend.port, proto: ip.proto };
    // The backend's port replaces the ports that the fragment lacks.
    let hash = FlowHash::of(ip.src, backend.port, ip.dst, backend.port);
    send_to_node(frame, ip, uplink, node, hash.tunnel_port(), target, Kind::Forward)
}
