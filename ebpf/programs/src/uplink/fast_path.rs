//! The fast path: packets of cached flows, and packets that are for no service.
//!
//! It must reach the same decisions as the slow path, and it changes nothing before it has decided.
//! Anything unusual is left to the slow path, untouched.

use crate::{
    shared::{
        backend_cache, dns_leases, external_addrs,
        flow_table::now,
        lookup::{self, cached_endpoint, uplink_v6},
        maps::{BACKENDS, TUNNELS, UPLINK},
        snat,
        telemetry::{events, metrics},
    },
    uplink::frame::{Frame, PASS, TRANSMIT, tail_call},
};
use abi::{
    BACKEND_HOST, BACKEND_LOCAL, Backend, CacheEntry, CachedBackend, FLOW_CONFIRMED, FLOW_USED, NODE_SELF, Reason,
    Stamp, Tunnel, UPLINK_ROUTED, UPLINK_WILDCARD_PORTS, VIP_POLICY, VIP_WILDCARD_PORT, VipKey, VipValue, programs,
};
use packet::{
    FlowHash, GENEVE_PORT, IPV4, Ipv4, Kind, L3, OUTER, Rewrite, Skip, TCP, Target, Transport, decrement_ttl,
    encap_headers, ether_type,
    ipv6::{self, Digest},
    parse_fast_ipv4, parse_fast_ipv6, rewrite, set_macs,
};

/// The verdict on a frame, or `None` if the slow path has to decide.
type FastPathVerdict = Option<Result<u32, Reason>>;

/// Forwards a TCP or UDP packet if its flow is cached, or passes it if it is for no service.
#[inline(always)]
pub fn forward(frame: &mut impl Frame) -> FastPathVerdict {
    // Only the slow path emits flow events.
    if events::is_enabled() {
        return None;
    }

    // Find the frontend and the flow's cached backend.
    let Some((ip, l4)) = parse_fast_ipv4(frame) else { return on_v6(frame) };
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = lookup::exact_frontend(&key) else { return is_for_stack(&l4).then_some(Ok(PASS)) };
    let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    let flow = CachedFlow::lookup(&vip, hash, CacheEntry::key_of(ip.src, l4.src_port, vip.frontend))?;

    // Deliver to a local backend, or tunnel to the backend's node.
    if flow.backend.node == NODE_SELF {
        return flow.deliver(frame, &ip, &l4);
    }
    if snat::may_be_needed(flow.backend, ip.src) {
        return None;
    }
    let tunnel = flow.tunnel(frame, ip.total_len as u32)?;
    let inner = flow.encapsulate(frame, tunnel, ip.total_len as u32, l4.proto);
    transmit(inner.and_then(|inner| decrement_ttl(inner, L3)))
}

/// Handles a frame that is not plain IPv4. The slow path for IPv6 is a program of its own; if that
/// is not loaded, the frame goes to the network stack.
#[inline(always)]
fn on_v6(frame: &mut impl Frame) -> FastPathVerdict {
    if ether_type(frame) != Err(Skip::Ipv6) {
        return None;
    }
    forward_v6(frame).or_else(|| Some(Ok(tail_call(frame, programs::V6).unwrap_or(PASS))))
}

/// As [`forward`], for IPv6 frames whose backend is on another node.
#[inline(always)]
fn forward_v6(frame: &mut impl Frame) -> FastPathVerdict {
    let (ip, l4) = parse_fast_ipv6(frame)?;
    let uplink = uplink_v6()?;
    let original_dst = external_addrs::ipv4_key(uplink, ip.dst)?;
    let vip = lookup::exact_frontend(&VipKey { addr: original_dst, port: l4.dst_port, proto: l4.proto, pad: 0 })?;
    let key = Digest::of(ip.src, uplink.seed).cache_key(l4.src_port, vip.frontend);
    let flow = CachedFlow::lookup(&vip, Digest::cache_hash(key), key)?;
    let tunnel = flow.tunnel(frame, ip.total_len)?;
    // Inside the tunnel, an external address of this node is replaced by its mapped address.
    if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        ipv6::dnat(frame, L3, &ip, &l4, uplink.ipv6_prefix.map_ipv4(original_dst), [l4.src_port, l4.dst_port])?;
        if let Err(reason) = frame.repair_checksum_v6(ipv6::IPV6, l4.proto) {
            return Some(Err(reason));
        }
    }
    let inner = flow.encapsulate(frame, tunnel, ip.total_len, l4.proto);
    transmit(inner.and_then(|inner| ipv6::decrement_hop_limit(inner, L3, &ip)))
}

/// Transmits an encapsulated frame. If encapsulation failed, the frame is already modified and the
/// slow path cannot take over, so it is dropped.
#[inline(always)]
fn transmit(encapsulated: Option<()>) -> FastPathVerdict {
    Some(encapsulated.map(|()| TRANSMIT).ok_or(Reason::AdjustRoomFailed))
}

/// Whether a packet that matches no frontend exactly can go to the network stack at once.
#[inline(always)]
fn is_for_stack(l4: &Transport) -> bool {
    // The slow path may still have a use for it: as a packet for a frontend with every port, a
    // natively routed packet, a reply to a SNAT port or to a probe, or a DNS query.
    let has_no_other_routes =
        UPLINK.get(0).is_some_and(|uplink| uplink.flags & (UPLINK_WILDCARD_PORTS | UPLINK_ROUTED) == 0);
    has_no_other_routes
        && !snat::is_snat_port(l4.dst_port)
        && (l4.is_tcp() || l4.src_port != GENEVE_PORT && dns_leases::port() != Some(l4.dst_port))
}

/// A cached flow that was active a moment ago and whose backend is healthy.
struct CachedFlow {
    hash: FlowHash,
    cached: CachedBackend,
    backend: &'static Backend,
}

impl CachedFlow {
    /// The flow with this key, if forwarding its packet needs no policy and no write to the cache.
    #[inline(always)]
    fn lookup(vip: &VipValue, hash: FlowHash, key: u64) -> Option<Self> {
        if vip.flags & (VIP_POLICY | VIP_WILDCARD_PORT) != 0 {
            return None;
        }
        let cached = backend_cache::lookup_first(hash, key)?;
        // Any other stamp has to be updated, which the slow path does with the flow's first packet
        // in each time unit.
        if !cached.has_stamp(Stamp::new(now(), FLOW_USED | FLOW_CONFIRMED)) {
            return None;
        }
        // Every other flag marks a backend that is draining, down, critical or external.
        let is_active_instance = |backend: &&Backend| backend.flags & !(BACKEND_LOCAL | BACKEND_HOST) == 0;
        let backend = BACKENDS.get(cached.backend()).filter(is_active_instance)?;
        Some(Self { hash, cached, backend })
    }

    /// The tunnel to the backend's node. `None` if the backend is on this node, or if a packet of
    /// this length does not fit.
    #[inline(always)]
    fn tunnel(&self, frame: &impl Frame, len: u32) -> Option<&'static Tunnel> {
        TUNNELS.get(self.backend.node).filter(|tunnel| !frame.exceeds(len, tunnel.len_max))
    }

    /// Encapsulates the packet and returns its inner headers.
    #[inline(always)]
    fn encapsulate<'a>(&self, frame: &'a mut impl Frame, tunnel: &Tunnel, len: u32, proto: u8) -> Option<&'a mut [u8]> {
        metrics::cached_packet(self.cached.backend(), len as u16);
        frame.push_tunnel()?;
        // User space has prepared most of the outer headers, and one bounds check covers them all.
        let (outer, inner) = frame.first::<{ OUTER + L3 + IPV4 }>()?.split_at_mut(OUTER);
        let target = Target { addr: self.backend.addr, port: self.backend.port, proto };
        outer.copy_from_slice(&encap_headers(tunnel, self.hash.tunnel_port(), len as u16, Kind::Forward, target));
        Some(inner)
    }

    /// Delivers the packet to an allocation on this node, if the cache has the source port that the
    /// backend sees.
    #[inline(always)]
    fn deliver(&self, frame: &mut impl Frame, ip: &Ipv4, l4: &Transport) -> FastPathVerdict {
        let port = self.cached.port();
        let backend = self.backend;
        if port.is_zero() {
            return None;
        }
        let endpoint = cached_endpoint(backend.addr)?;
        let translated = Rewrite { src: ip.src, dst: backend.addr, src_port: port, dst_port: backend.port };
        let headers = &mut frame.first::<{ L3 + IPV4 + TCP }>()?[..];
        rewrite(headers, L3, ip, l4, &translated)?;
        set_macs(headers, endpoint.mac, endpoint.host_mac)?;
        metrics::cached_packet(self.cached.backend(), ip.total_len);
        Some(frame.on_translated(ip, l4, &translated).and_then(|()| frame.send_to_veth(endpoint.ifindex)))
    }
}
