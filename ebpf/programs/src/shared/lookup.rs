//! Map lookups that nearly every packet needs: the uplink, frontends, nodes, endpoints and next
//! hops. Most are served from arrays, because the kernel's hash maps are slower.

use crate::shared::{
    barrier,
    maps::{ENDPOINT_CACHE, ENDPOINTS, NEXT_HOPS, NODE_BY_ADDR, NODE_CACHE, UPLINK, VIPS},
};
use abi::{
    Be32, CachedEndpoint, CachedNode, Endpoint, FragmentKey, Ip6, NextHop, PROTO_ICMP, Source, UPLINK_READY,
    UPLINK_WILDCARD_PORTS, Uplink, VIP_ONLY_IPV4, VIP_ONLY_IPV6, VIP_WILDCARD_PORT, VipBucket, VipKey, VipValue, Vlan,
    maps::{NEXT_HOPS_MAX, NODE_CACHE_MAX},
};
use aya_ebpf::{
    btf_maps::{LpmTrie, lpm_trie::Key},
    helpers::bpf_jiffies64,
};
use core::mem::MaybeUninit;
use packet::{Bytes, Ipv4, L3, icmp::ECHO_PORT};

/// The frontend of an original destination: the one for exactly this port, or else the one for all
/// ports of the address.
#[inline(always)]
pub fn frontend(key: &VipKey) -> Option<VipValue> {
    match exact_frontend(key) {
        // The flag spares nodes without such frontends the second lookup.
        None if UPLINK.get(0).is_some_and(|uplink| uplink.flags & UPLINK_WILDCARD_PORTS != 0) => {
            Some(wildcard_frontend(key.word())).filter(|word| *word != 0).map(VipValue::from_word)
        }
        found => found,
    }
}

/// Looks up the frontend for all ports of the key's address. Key and result are words, and zero
/// means that there is none.
#[inline(always)]
fn wildcard_frontend(key: u64) -> u64 {
    let found = exact_frontend(&VipKey::from_word(key).with_wildcard_port());
    found.filter(|vip| vip.flags & VIP_WILDCARD_PORT != 0).map_or(0, |vip| vip.word())
}

/// The frontend with exactly this address and port.
#[inline(always)]
pub fn exact_frontend(key: &VipKey) -> Option<VipValue> {
    let (first, second) = key.buckets();
    let bucket = VIPS.get_ptr(first)?;
    if let Some(value) = find_in_bucket(bucket, key.word()) {
        return Some(value);
    }
    // A frontend that moves is written to its second bucket before it leaves the first, so reading
    // in this order finds it.
    barrier::between_loads();
    // SAFETY: the pointer comes from a checked lookup; a word is read whole.
    if unsafe { (&raw const (*bucket).overflowed).read_volatile() } == 0 {
        return None;
    }
    find_in_bucket(VIPS.get_ptr(second)?, key.word())
}

/// The frontend whose ring a new IPv6 flow to this one follows. `None` if no backend accepts IPv6.
#[inline(always)]
pub fn for_ipv6(vip: &VipValue, original_dst: &VipKey) -> Option<VipValue> {
    if vip.flags & VIP_ONLY_IPV4 == 0 { Some(*vip) } else { frontend(&original_dst.for_ipv6()) }
}

/// The frontend itself, if its ring is for IPv4 flows.
#[inline(always)]
pub fn for_ipv4(vip: &VipValue) -> Option<VipValue> {
    if vip.flags & VIP_ONLY_IPV6 == 0 { Some(*vip) } else { None }
}

/// Whether ICMP echo requests to this address are answered on behalf of a service. `other_family`
/// is the frontend flag that excludes the request's address family.
#[inline(always)]
pub fn answers_echoes(addr: Be32, other_family: u16) -> bool {
    let key = VipKey { addr, port: ECHO_PORT, proto: PROTO_ICMP, pad: 0 };
    exact_frontend(&key).is_some_and(|vip| vip.flags & other_family == 0)
}

/// Looks for a key in one bucket. `abi/src/vip_table.rs` explains why readers need no lock.
#[inline(always)]
fn find_in_bucket(bucket: *const VipBucket, key: u64) -> Option<VipValue> {
    let mut i = 0;
    while i < 3 {
        // SAFETY: the pointer comes from a checked lookup, and `i` is a slot of the bucket; words
        // are read whole.
        unsafe {
            let key_ptr = &raw const (*bucket).keys[i];
            if key_ptr.read_volatile() == key {
                barrier::between_loads();
                let value = (&raw const (*bucket).values[i]).read_volatile();
                barrier::between_loads();
                // If the key is still there, user space has not reused the slot during the read.
                if key_ptr.read_volatile() == key {
                    return Some(VipValue::from_word(value));
                }
            }
        }
        i += 1;
    }
    None
}

/// The index of the node with this address, or `None` if the address is no other node's.
#[inline(always)]
pub fn node(addr: Be32) -> Option<u32> {
    // The array has nearly every node. The hash map also has those whose slot another node
    // occupies.
    if let Some(&CachedNode { addr: cached, index }) = NODE_CACHE.get(addr.get() & (NODE_CACHE_MAX - 1))
        && cached == addr
    {
        return Some(index);
    }
    // SAFETY: the value is copied at once; an index is one word.
    unsafe { NODE_BY_ADDR.get(addr) }.copied()
}

/// The cached next hop of packets between two addresses, if it is recent.
#[inline(always)]
pub fn cached_next_hop(src: Be32, dst: Be32) -> Option<&'static NextHop> {
    let addresses = address_pair(src, dst);
    let now = coarse_now();
    NEXT_HOPS.get(next_hop_slot(addresses)).filter(|hop| hop.ends == addresses && hop.resolved_at == now)
}

/// Caches a next hop until [`coarse_now`] advances. After that, changes of the kernel's routes and
/// neighbours take effect here too.
#[inline(always)]
pub fn cache_next_hop(src: Be32, dst: Be32, vlan: Vlan, dmac: [u8; 6], smac: [u8; 6]) -> Option<&'static NextHop> {
    let addresses = address_pair(src, dst);
    let hop = NEXT_HOPS.get_ptr_mut(next_hop_slot(addresses))?;
    // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
    unsafe {
        *hop = NextHop { ends: addresses, ifindex: vlan.uplink, resolved_at: coarse_now(), dmac, smac, tag: vlan.tag };
        Some(&*hop)
    }
}

#[inline(always)]
const fn address_pair(src: Be32, dst: Be32) -> u64 {
    (src.raw() as u64) << 32 | dst.raw() as u64
}

/// The index into [`NEXT_HOPS`] for a pair of addresses, by Fibonacci hashing.
#[inline(always)]
const fn next_hop_slot(addresses: u64) -> u32 {
    (addresses.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - NEXT_HOPS_MAX.ilog2())) as u32
}

/// The current time in units of 64 jiffies: 1/16 s at the fastest tick, and 2/3 s at the slowest.
/// It is practically never zero, which marks an unused cache entry.
#[inline(always)]
fn coarse_now() -> u32 {
    // SAFETY: the helper has no preconditions.
    (unsafe { bpf_jiffies64() } >> 6) as u32
}

/// The key that all fragments of a datagram share.
#[inline(always)]
pub fn fragment_key<B: Bytes + ?Sized>(frame: &B, ip: &Ipv4) -> Option<FragmentKey> {
    // The identification field is at offset 4 of the IPv4 header.
    let id = u16::from_be_bytes(frame.get::<2>(L3 + 4)?) as u32;
    Some(FragmentKey { src: ip.src, dst: ip.dst, id, proto: ip.proto as u32 })
}

/// The node's uplink entry. `None` until the agent has published it, or if the overlay has no IPv6.
#[inline(always)]
pub fn uplink_v6() -> Option<&'static Uplink> {
    UPLINK.get(0).filter(|uplink| uplink.flags & UPLINK_READY != 0 && !uplink.ipv6_prefix.is_zero())
}

/// The node's uplink entry. `None` until the agent has published it.
#[inline(always)]
pub fn uplink() -> Option<&'static Uplink> {
    UPLINK.get(0).filter(|uplink| uplink.flags & UPLINK_READY != 0)
}

/// The veth pair of the local allocation with this address.
#[inline(always)]
pub fn endpoint(addr: Be32) -> Option<Endpoint> {
    // SAFETY: an endpoint's fields change only together with the interface they name.
    cached_endpoint(addr).or_else(|| unsafe { ENDPOINTS.get(addr) }.copied())
}

/// As [`endpoint`], but only checks the cache slot that the low byte of the address selects.
#[inline(always)]
pub fn cached_endpoint(addr: Be32) -> Option<Endpoint> {
    let &CachedEndpoint { ifindex, mac, host_mac, .. } =
        ENDPOINT_CACHE.get(addr.get() & 0xff).filter(|cached| cached.addr == addr)?;
    Some(Endpoint { ifindex, mac, host_mac })
}

/// The value of the longest prefix that contains the [`Source`] of these two parts.
#[inline(always)]
pub fn by_source<const SIZE: usize>(
    trie: &'static LpmTrie<Source, u32, SIZE>,
    frontend: u64,
    client: Ip6,
) -> Option<&'static u32> {
    // The trie's key is a prefix length followed by a `Source`.
    let mut words = MaybeUninit::<[u32; 7]>::uninit();
    let start: *mut u32 = words.as_mut_ptr().cast();
    let key = [frontend, client.high, client.low];
    // SAFETY: the key's seven words are written one by one: the compiler would merge two into a
    // store that is misaligned on the stack, which the verifier rejects.
    let key = unsafe {
        start.write_volatile(8 * size_of::<Source>() as u32);
        let mut i = 0;
        while i < 3 {
            start.add(1 + 2 * i).write_volatile(key[i] as u32);
            start.add(2 + 2 * i).write_volatile((key[i] >> 32) as u32);
            i += 1;
        }
        &*start.cast::<Key<Source>>()
    };
    trie.get(key)
}
