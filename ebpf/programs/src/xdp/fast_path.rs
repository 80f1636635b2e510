//! The fast path: packets of cached flows, and packets that are for no service.
//!
//! It must reach the same decisions as the slow path, and it changes nothing before it has decided. Anything
//! unusual is left to the slow path, untouched.

use crate::{
    shared::{
        backend_cache, dns_leases, events, external_addrs,
        flow_table::now,
        ip::redirect,
        lookup::{self, cached_endpoint, uplink_v6},
        maps::{BACKENDS, TUNNELS, UPLINK},
        metrics, snat,
    },
    xdp::frame::{Frame, tail_call},
};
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

/// The verdict on a frame. `None`: the slow path decides.
type Verdict = Option<Result<u32, Reason>>;

#[inline(always)]
pub fn forward(frame: &mut Frame<'_>) -> Verdict {
    if events::is_enabled() {
        return None;
    }
    let Some((ip, l4)) = parse_fast_ipv4(frame) else { return on_v6(frame) };
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::exact_frontend(&key) else { return is_for_stack(&l4).then_some(Ok(XDP_PASS)) };
    let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    let flow = CachedFlow::cached(&vip, hash, CacheEntry::key_of(ip.src, l4.src_port, vip.frontend))?;
    if flow.backend.node == NODE_SELF {
        return flow.deliver(frame, &ip, &l4);
    }
    if snat::is_needed(flow.backend, ip.src) {
        return None;
    }
    let tunnel = flow.tunnel(ip.total_len as u32)?;
    let inner = flow.encapsulate(frame, tunnel, ip.total_len as u32, l4.proto);
    transmit(inner.and_then(|inner| decrement_ttl(inner, L3)))
}

/// The IPv6 slow path is a program of its own. If it is not loaded, the frame goes to the network stack.
#[inline(always)]
fn on_v6(frame: &mut Frame<'_>) -> Verdict {
    if ether_type(frame) != Err(Skip::Ipv6) {
        return None;
    }
    forward_v6(frame).or_else(|| Some(Ok(tail_call(frame, programs::V6).unwrap_or(XDP_PASS))))
}

/// As [`forward`], for IPv6 frames.
#[inline(always)]
fn forward_v6(frame: &mut Frame<'_>) -> Verdict {
    let (ip, l4) = parse_fast_ipv6(frame)?;
    let uplink = uplink_v6()?;
    let dialled = external_addrs::ipv4_key(uplink, ip.dst)?;
    let vip = lookup::exact_frontend(&VipKey { addr: dialled, port: l4.dst_port, proto: l4.proto, pad: 0 })?;
    let key = Digest::of(ip.src, uplink.seed).cache_key(l4.src_port, vip.frontend);
    let flow = CachedFlow::cached(&vip, Digest::cache_hash(key), key)?;
    let tunnel = flow.tunnel(ip.total_len)?;
    if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        ipv6::dnat(frame, L3, &ip, &l4, uplink.ipv6_prefix.map_ipv4(dialled), [l4.src_port, l4.dst_port])?;
    }
    let inner = flow.encapsulate(frame, tunnel, ip.total_len, l4.proto);
    transmit(inner.and_then(|inner| ipv6::decrement_hop_limit(inner, L3, &ip)))
}

/// Transmits an encapsulated frame. If encapsulation failed, the frame is already modified and the slow path cannot
/// take over, so it is dropped.
#[inline(always)]
fn transmit(wrapped: Option<()>) -> Verdict {
    Some(wrapped.map(|()| XDP_TX).ok_or(Reason::AdjustRoomFailed))
}

/// Whether a packet that matches no frontend needs no further processing here.
#[inline(always)]
fn is_for_stack(l4: &Transport) -> bool {
    let plain = UPLINK.get(0).is_some_and(|uplink| uplink.flags & (UPLINK_WILDCARD_PORTS | UPLINK_ROUTED) == 0);
    plain && !snat::is_snat_port(l4.dst_port) && (l4.is_tcp() || dns_leases::port() != Some(l4.dst_port))
}

/// A cached flow that was active a moment ago and whose backend is healthy.
struct CachedFlow {
    hash: FlowHash,
    cached: CachedBackend,
    backend: &'static Backend,
}

impl CachedFlow {
    #[inline(always)]
    fn cached(vip: &VipValue, hash: FlowHash, key: u64) -> Option<Self> {
        if vip.flags & (VIP_POLICY | VIP_WILDCARD_PORT) != 0 {
            return None;
        }
        let cached = backend_cache::lookup_first(hash, key)?;
        if !cached.has_stamp(Stamp::new(now(), FLOW_USED | FLOW_CONFIRMED)) {
            return None;
        }
        let is_healthy = |backend: &&Backend| backend.flags & !(BACKEND_LOCAL | BACKEND_HOST) == 0;
        let backend = BACKENDS.get(cached.backend()).filter(is_healthy)?;
        Some(Self { hash, cached, backend })
    }

    /// The tunnel to the backend's node. `None` if the backend is on this node, or if a packet of this length does not
    /// fit.
    #[inline(always)]
    fn tunnel(&self, len: u32) -> Option<&'static Tunnel> {
        TUNNELS.get(self.backend.node).filter(|tunnel| len <= tunnel.len_max)
    }

    /// Encapsulates the packet and returns its inner headers.
    #[inline(always)]
    fn encapsulate<'a>(&self, frame: &'a mut Frame<'_>, tunnel: &Tunnel, len: u32, proto: u8) -> Option<&'a mut [u8]> {
        metrics::add(self.cached.backend(), len as u16, false);
        frame.adjust_head(-(OUTER as i32))?;
        let (outer, inner) = frame.first::<{ OUTER + L3 + IPV4 }>()?.split_at_mut(OUTER);
        let target = Target { addr: self.backend.addr, port: self.backend.port, proto };
        outer.copy_from_slice(&encap_headers(tunnel, self.hash.tunnel_port(), len as u16, Kind::Forward, target));
        Some(inner)
    }

    /// Delivers the packet to an allocation on this node.
    #[inline(always)]
    fn deliver(&self, frame: &mut Frame<'_>, ip: &Ipv4, l4: &Transport) -> Verdict {
        let (port, backend) = (self.cached.port(), self.backend);
        if port.is_zero() {
            return None;
        }
        let endpoint = cached_endpoint(backend.addr)?;
        let ends = Rewrite { src: ip.src, dst: backend.addr, src_port: port, dst_port: backend.port };
        let headers = &mut frame.first::<{ L3 + IPV4 + TCP }>()?[..];
        rewrite(headers, L3, ip, l4, &ends)?;
        set_macs(headers, endpoint.mac, endpoint.host_mac)?;
        metrics::add(self.cached.backend(), ip.total_len, false);
        Some(Ok(redirect(endpoint.ifindex)))
    }
}
