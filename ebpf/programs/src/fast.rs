//! The fast path: packets of remembered flows, and packets that are for no service.
//!
//! It must reach the same decisions as the slow path, and it changes nothing before it has decided. Anything
//! unusual is left to the slow path, untouched.

use abi::{
    BACKEND_HOST, BACKEND_LOCAL, Backend, CacheEntry, CachedBackend, FLOW_CONFIRMED, FLOW_USED, NODE_SELF, Reason,
    Stamp, Tunnel, UPLINK_ROUTED, UPLINK_WILDCARD_PORTS, VIP_POLICY, VIP_WILDCARD_PORT, VipKey, VipValue, programs,
};
use aya_ebpf::bindings::xdp_action::{XDP_PASS, XDP_TX};
use packet::{
    FlowHash, IPV4, Ipv4, Kind, L3, OUTER, Rewrite, Skip, TCP, Target, Transport, decrement_ttl, encap_headers,
    ether_type,
    ipv6::{self, Digest},
    parse_fast_ipv4, parse_fast_ipv6, rewrite, set_macs,
};

use crate::{
    count, edges, entry,
    flow::now,
    frame::Frame,
    listen,
    maps::{BACKENDS, TUNNELS, UPLINK},
    nat, near,
    six::uplink as six_uplink,
    xdp_uplink::{call, near_endpoint, redirect},
};

/// The verdict on a frame. None: the slow path decides.
type Done = Option<Result<u32, Reason>>;

#[inline(always)]
pub fn forward(frame: &mut Frame<'_>) -> Done {
    if listen::is_listened() {
        return None;
    }
    let Some((ip, l4)) = parse_fast_ipv4(frame) else { return on_six(frame) };
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = near::exact(&key) else { return is_strangers(&l4).then_some(Ok(XDP_PASS)) };
    let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    let flow = Flow::remembered(&vip, hash, CacheEntry::key_of(ip.src, l4.src_port, vip.frontend))?;
    if flow.backend.node == NODE_SELF {
        return flow.deliver(frame, &ip, &l4);
    }
    if nat::is_needed(flow.backend, ip.src) {
        return None;
    }
    let tunnel = flow.tunnel(ip.total_len as u32)?;
    let inner = flow.wrap(frame, tunnel, ip.total_len as u32, l4.proto);
    sent(inner.and_then(|inner| decrement_ttl(inner, L3)))
}

/// The IPv6 slow path is a program of its own. If it is not loaded, the frame goes to the network stack.
#[inline(always)]
fn on_six(frame: &mut Frame<'_>) -> Done {
    if ether_type(frame) != Err(Skip::Ipv6) {
        return None;
    }
    forward_six(frame).or_else(|| Some(Ok(call(frame, programs::V6).unwrap_or(XDP_PASS))))
}

/// As [`forward`], for IPv6 frames.
#[inline(always)]
fn forward_six(frame: &mut Frame<'_>) -> Done {
    let (ip, l4) = parse_fast_ipv6(frame)?;
    let uplink = six_uplink()?;
    let dialled = edges::dialled(uplink, ip.dst)?;
    let vip = near::exact(&VipKey { addr: dialled, port: l4.dst_port, proto: l4.proto, pad: 0 })?;
    let key = Digest::of(ip.src, uplink.seed).cache_key(l4.src_port, vip.frontend);
    let flow = Flow::remembered(&vip, Digest::cache_hash(key), key)?;
    let tunnel = flow.tunnel(ip.total_len)?;
    if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        ipv6::dnat(frame, L3, &ip, &l4, uplink.ipv6_prefix.map_ipv4(dialled), [l4.src_port, l4.dst_port])?;
    }
    let inner = flow.wrap(frame, tunnel, ip.total_len, l4.proto);
    sent(inner.and_then(|inner| ipv6::decrement_hop_limit(inner, L3, &ip)))
}

/// Sends a frame that was wrapped for the tunnel. After a failed attempt the slow path can no longer take
/// over, so the frame is dropped.
#[inline(always)]
fn sent(wrapped: Option<()>) -> Done {
    Some(wrapped.map(|()| XDP_TX).ok_or(Reason::AdjustRoomFailed))
}

/// Whether a packet that matches no frontend needs no further processing here.
#[inline(always)]
fn is_strangers(l4: &Transport) -> bool {
    let plain = UPLINK.get(0).is_some_and(|uplink| uplink.flags & (UPLINK_WILDCARD_PORTS | UPLINK_ROUTED) == 0);
    plain && !nat::may_be_back(l4.dst_port)
}

/// A remembered flow that was active a moment ago and whose backend is healthy.
struct Flow {
    hash: FlowHash,
    held: CachedBackend,
    backend: &'static Backend,
}

impl Flow {
    #[inline(always)]
    fn remembered(vip: &VipValue, hash: FlowHash, key: u64) -> Option<Self> {
        if vip.flags & (VIP_POLICY | VIP_WILDCARD_PORT) != 0 {
            return None;
        }
        let held = entry::first(hash, key)?;
        if !held.has_stamp(Stamp::new(now(), FLOW_USED | FLOW_CONFIRMED)) {
            return None;
        }
        let serves = |backend: &&Backend| backend.flags & !(BACKEND_LOCAL | BACKEND_HOST) == 0;
        let backend = BACKENDS.get(held.backend()).filter(serves)?;
        Some(Self { hash, held, backend })
    }

    /// The tunnel to the backend's node. None if the backend is on this node, or if a packet of this length does
    /// not fit.
    #[inline(always)]
    fn tunnel(&self, len: u32) -> Option<&'static Tunnel> {
        TUNNELS.get(self.backend.node).filter(|tunnel| len <= tunnel.len_max)
    }

    /// Wraps the packet for the tunnel and returns its own headers.
    #[inline(always)]
    fn wrap<'a>(&self, frame: &'a mut Frame<'_>, tunnel: &Tunnel, len: u32, proto: u8) -> Option<&'a mut [u8]> {
        count::add(self.held.backend(), len as u16, false);
        frame.move_start(-(OUTER as i32))?;
        let (outer, inner) = frame.first::<{ OUTER + L3 + IPV4 }>()?.split_at_mut(OUTER);
        let target = Target { addr: self.backend.addr, port: self.backend.port, proto };
        outer.copy_from_slice(&encap_headers(tunnel, self.hash.tunnel_port(), len as u16, Kind::Forward, target));
        Some(inner)
    }

    /// Delivers the packet to an allocation on this node.
    #[inline(always)]
    fn deliver(&self, frame: &mut Frame<'_>, ip: &Ipv4, l4: &Transport) -> Done {
        let (port, backend) = (self.held.port(), self.backend);
        if port.is_zero() {
            return None;
        }
        let endpoint = near_endpoint(backend.addr)?;
        let ends = Rewrite { src: ip.src, dst: backend.addr, src_port: port, dst_port: backend.port };
        let headers = &mut frame.first::<{ L3 + IPV4 + TCP }>()?[..];
        rewrite(headers, L3, ip, l4, &ends)?;
        set_macs(headers, endpoint.mac, endpoint.host_mac)?;
        count::add(self.held.backend(), ip.total_len, false);
        Some(Ok(redirect(endpoint.ifindex)))
    }
}
