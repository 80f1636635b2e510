//! Socket lookups in the node's own network stack. Connections that existed before their port
//! became a service's must stay with the instance that listens there.

use crate::shared::{backend_cache, ip::to_words};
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

/// The kernel's `TCP_LISTEN`.
const TCP_LISTEN: u32 = 10;

/// Whether the packet may belong to a host connection, so that it needs the full check in another
/// program. Most packets of known connections are ruled out here, because their first bucket in the
/// backend cache has them.
#[inline(always)]
pub fn may_own(vip: &VipValue, ip: &Ipv4, l4: &Transport) -> bool {
    let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    is_for_host_listener(vip, l4)
        && backend_cache::lookup_first(hash, CacheEntry::key_of(ip.src, l4.src_port, vip.frontend)).is_none()
}

/// Whether the packet belongs to a connection of the node's own stack.
#[inline(always)]
pub fn owns(ctx: &impl EbpfContext, vip: &VipValue, ip: &Ipv4, l4: &Transport) -> bool {
    let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    may_predate_service(vip, l4, hash, CacheEntry::key_of(ip.src, l4.src_port, vip.frontend))
        && is_connected(ctx, [ip.src.raw(), ip.dst.raw(), ports(l4)])
}

/// As [`owns`], for IPv6. `cache_key` is the flow's key in the backend cache.
#[inline(always)]
pub fn owns_v6(ctx: &impl EbpfContext, vip: &VipValue, ip: &Ipv6, l4: &Transport, cache_key: u64) -> bool {
    let [a, b, c, d] = to_words(ip.src);
    let [e, f, g, h] = to_words(ip.dst);
    may_predate_service(vip, l4, Digest::cache_hash(cache_key), cache_key)
        && is_connected(ctx, [a, b, c, d, e, f, g, h, ports(l4)])
}

/// Whether the connection may have started before the service existed, because the backend cache
/// does not know it.
#[inline(always)]
fn may_predate_service(vip: &VipValue, l4: &Transport, hash: FlowHash, cache_key: u64) -> bool {
    is_for_host_listener(vip, l4) && backend_cache::backend_of(hash, cache_key).is_none()
}

/// Whether this is a packet of an established connection, to a port at which an instance listens on
/// this node.
#[inline(always)]
fn is_for_host_listener(vip: &VipValue, l4: &Transport) -> bool {
    vip.flags & VIP_HOST_LISTENER != 0 && l4.is_tcp() && !l4.is_syn()
}

/// Both ports as the last word of the kernel's `bpf_sock_tuple`.
#[inline(always)]
fn ports(l4: &Transport) -> u32 {
    l4.src_port.raw() as u32 | (l4.dst_port.raw() as u32) << 16
}

/// Whether the stack has a connection with this tuple: the client's address, the node's address,
/// and both ports.
#[inline(always)]
fn is_connected<const N: usize>(ctx: &impl EbpfContext, key: [u32; N]) -> bool {
    let (tuple, len) = tuple_of(&key);
    // SAFETY: the helper reads `len` bytes, from which it infers the family; the socket is
    // released.
    unsafe {
        let found = bpf_skc_lookup_tcp(ctx.as_ptr(), tuple, len, BPF_F_CURRENT_NETNS as u64, 0);
        if found.is_null() {
            return false;
        }
        let state = (&raw const (*found).state).read_volatile();
        bpf_sk_release(found.cast());
        // The lookup falls back to the port's listener if there is no such connection.
        state != TCP_LISTEN
    }
}

/// Whether the socket that would receive the datagram is bound to the wildcard address. Such a
/// socket replies from the uplink's address, whichever address the datagram was sent to.
#[inline(always)]
pub fn is_wildcard_bound(ctx: &impl EbpfContext, ip: &Ipv4, l4: &Transport) -> bool {
    has_wildcard_socket(ctx, [ip.src.raw(), ip.dst.raw(), ports(l4)])
}

/// As [`is_wildcard_bound`], for IPv6.
#[inline(always)]
pub fn is_wildcard_bound_v6(ctx: &impl EbpfContext, ip: &Ipv6, l4: &Transport) -> bool {
    let [a, b, c, d] = to_words(ip.src);
    let [e, f, g, h] = to_words(ip.dst);
    has_wildcard_socket(ctx, [a, b, c, d, e, f, g, h, ports(l4)])
}

#[inline(always)]
fn has_wildcard_socket<const N: usize>(ctx: &impl EbpfContext, key: [u32; N]) -> bool {
    let (tuple, len) = tuple_of(&key);
    // SAFETY: as in `is_connected`.
    unsafe {
        let found = bpf_sk_lookup_udp(ctx.as_ptr(), tuple, len, BPF_F_CURRENT_NETNS as u64, 0);
        if found.is_null() {
            return false;
        }
        // The field is not zero for a socket that is bound to a specific IPv6 address either.
        let address = (&raw const (*found).src_ip4).read_volatile();
        bpf_sk_release(found.cast());
        address == 0
    }
}

/// The words as the pointer and length that the kernel's socket lookups take.
#[inline(always)]
fn tuple_of<const N: usize>(key: &[u32; N]) -> (*mut bpf_sock_tuple, u32) {
    (key.as_ptr().cast::<bpf_sock_tuple>().cast_mut(), size_of::<[u32; N]>() as u32)
}
