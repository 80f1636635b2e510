//! Connections of the node's own network stack. Those that existed before their port became a service's must
//! stay with the instance that listens there.

use abi::{CacheEntry, VIP_HOST_LISTENER, VipValue};
use aya_ebpf::{
    EbpfContext,
    bindings::{BPF_F_CURRENT_NETNS, bpf_sock_tuple},
    helpers::{bpf_sk_lookup_udp, bpf_sk_release, bpf_skc_lookup_tcp},
};
use packet::{
    FlowHash, Ipv4, Transport,
    ipv6::{Digest, Ipv6},
};

use crate::{entry, six::words};

/// The kernel's `TCP_LISTEN`.
const LISTENS: u32 = 10;

/// Whether the stack might own this packet, so that it needs the full check in another program. Most packets
/// of known connections are ruled out here, as the first of their buckets remembers them.
#[inline(always)]
pub fn may_be_stacks(vip: &VipValue, ip: &Ipv4, l4: &Transport) -> bool {
    let place = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    is_of_old(vip, l4) && entry::first(place, CacheEntry::key_of(ip.src, l4.src_port, vip.frontend)).is_none()
}

/// Whether the packet belongs to a connection of the node's own stack.
#[inline(always)]
pub fn is_stacks(ctx: &impl EbpfContext, vip: &VipValue, ip: &Ipv4, l4: &Transport) -> bool {
    let place = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    may_be(vip, l4, place, CacheEntry::key_of(ip.src, l4.src_port, vip.frontend))
        && is_connected(ctx, [ip.src.raw(), ip.dst.raw(), ports(l4)])
}

/// As [`is_stacks`], for IPv6. `way` is the key of the flow's choice in the entry's cache.
#[inline(always)]
pub fn is_stacks_six(ctx: &impl EbpfContext, vip: &VipValue, ip: &Ipv6, l4: &Transport, way: u64) -> bool {
    let ([a, b, c, d], [e, f, g, h]) = (words(ip.src), words(ip.dst));
    may_be(vip, l4, Digest::cache_hash(way), way) && is_connected(ctx, [a, b, c, d, e, f, g, h, ports(l4)])
}

/// Whether the connection may have started before the service existed: its beginning did not pass through
/// here.
#[inline(always)]
fn may_be(vip: &VipValue, l4: &Transport, place: FlowHash, way: u64) -> bool {
    is_of_old(vip, l4) && entry::backend_of(place, way).is_none()
}

/// Whether this is a packet of an established connection, to a port at which an instance listens on this
/// node.
#[inline(always)]
fn is_of_old(vip: &VipValue, l4: &Transport) -> bool {
    vip.flags & VIP_HOST_LISTENER != 0 && l4.is_tcp() && !l4.is_syn()
}

#[inline(always)]
fn ports(l4: &Transport) -> u32 {
    l4.src_port.raw() as u32 | (l4.dst_port.raw() as u32) << 16
}

/// Whether the stack has a connection with these ends: the client's address, the node's address, and both
/// ports.
#[inline(always)]
fn is_connected<const N: usize>(ctx: &impl EbpfContext, ends: [u32; N]) -> bool {
    let (tuple, len) = tuple_of(&ends);
    // SAFETY: the helper reads as many bytes as it is told, by which it knows the family; what it finds is given back.
    unsafe {
        let found = bpf_skc_lookup_tcp(ctx.as_ptr(), tuple, len, BPF_F_CURRENT_NETNS as u64, 0);
        if found.is_null() {
            return false;
        }
        let state = (&raw const (*found).state).read_volatile();
        bpf_sk_release(found.cast());
        state != LISTENS
    }
}

/// Whether the receiver of a datagram listens at all of the node's addresses, so that its answer would come
/// from the uplink's address.
#[inline(always)]
pub fn is_for_any_address(ctx: &impl EbpfContext, ip: &Ipv4, l4: &Transport) -> bool {
    hears_everywhere(ctx, [ip.src.raw(), ip.dst.raw(), ports(l4)])
}

/// As [`is_for_any_address`], for IPv6.
#[inline(always)]
pub fn is_for_any_address_six(ctx: &impl EbpfContext, ip: &Ipv6, l4: &Transport) -> bool {
    let ([a, b, c, d], [e, f, g, h]) = (words(ip.src), words(ip.dst));
    hears_everywhere(ctx, [a, b, c, d, e, f, g, h, ports(l4)])
}

#[inline(always)]
fn hears_everywhere<const N: usize>(ctx: &impl EbpfContext, ends: [u32; N]) -> bool {
    let (tuple, len) = tuple_of(&ends);
    // SAFETY: as in `is_connected`.
    unsafe {
        let found = bpf_sk_lookup_udp(ctx.as_ptr(), tuple, len, BPF_F_CURRENT_NETNS as u64, 0);
        if found.is_null() {
            return false;
        }
        // Not zero either for a socket that is bound to an IPv6 address.
        let address = (&raw const (*found).src_ip4).read_volatile();
        bpf_sk_release(found.cast());
        address == 0
    }
}

#[inline(always)]
fn tuple_of<const N: usize>(ends: &[u32; N]) -> (*mut bpf_sock_tuple, u32) {
    (ends.as_ptr().cast::<bpf_sock_tuple>().cast_mut(), size_of::<[u32; N]>() as u32)
}
