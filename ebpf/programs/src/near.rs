//! Lookups that nearly every packet needs, without the kernel's hash maps: frontends, nodes and next hops.

use abi::{
    Be32, CachedNode, NextHop, PROTO_ICMP, UPLINK_WILDCARD_PORTS, VIP_ONLY_IPV4, VIP_ONLY_IPV6, VIP_WILDCARD_PORT,
    VipBucket, VipKey, VipValue, Vlan,
    maps::{NEXT_HOPS_MAX, NODE_CACHE_MAX},
};
use aya_ebpf::helpers::bpf_jiffies64;
use packet::icmp::ECHO_PORT;

use crate::{
    maps::{NEAR_NODES, NEXT_HOPS, NODE_BY_ADDR, UPLINK, VIPS},
    order,
};

/// The frontend of a dialled address and port.
#[inline(always)]
pub fn frontend(key: &VipKey) -> Option<VipValue> {
    match exact(key) {
        None if UPLINK.get(0).is_some_and(|uplink| uplink.flags & UPLINK_WILDCARD_PORTS != 0) => {
            Some(of_every_port(key.word())).filter(|word| *word != 0).map(VipValue::from_word)
        }
        found => found,
    }
}

/// Looks up an entry for all ports of the address, key and value as words; zero: none. Inlined, because even
/// a call would cost every packet.
#[inline(always)]
fn of_every_port(key: u64) -> u64 {
    let found = exact(&VipKey::from_word(key).with_wildcard_port());
    found.filter(|vip| vip.flags & VIP_WILDCARD_PORT != 0).map_or(0, |vip| vip.word())
}

/// The frontend with exactly this address and port.
#[inline(always)]
pub fn exact(key: &VipKey) -> Option<VipValue> {
    let (first, second) = key.buckets();
    let bucket = VIPS.get_ptr(first)?;
    if let Some(value) = value(bucket, key.word()) {
        return Some(value);
    }
    // A frontend that moves is in its second bucket before it leaves the first.
    order::between_loads();
    // SAFETY: a checked lookup; a word is read whole.
    if unsafe { (&raw const (*bucket).overflowed).read_volatile() } == 0 {
        return None;
    }
    value(VIPS.get_ptr(second)?, key.word())
}

/// The frontend whose ring a new IPv6 flow to this one follows. None if no backend accepts IPv6.
#[inline(always)]
pub fn for_ipv6(vip: &VipValue, dialled: &VipKey) -> Option<VipValue> {
    if vip.flags & VIP_ONLY_IPV4 == 0 { Some(*vip) } else { frontend(&dialled.for_ipv6()) }
}

/// The frontend itself, if its ring is for IPv4 flows.
#[inline(always)]
pub fn for_ipv4(vip: &VipValue) -> Option<VipValue> {
    if vip.flags & VIP_ONLY_IPV6 == 0 { Some(*vip) } else { None }
}

/// Whether echo requests to an address are answered on behalf of a service. Not if the service has the flag
/// `other_family`: it then takes the other address family only.
#[inline(always)]
pub fn answers_echoes(addr: Be32, other_family: u16) -> bool {
    let key = VipKey { addr, port: ECHO_PORT, proto: PROTO_ICMP, pad: 0 };
    exact(&key).is_some_and(|vip| vip.flags & other_family == 0)
}

/// Looks for a key in one bucket. `abi/src/vip.rs` explains why readers need no lock.
#[inline(always)]
fn value(bucket: *const VipBucket, key: u64) -> Option<VipValue> {
    let mut i = 0;
    while i < 3 {
        // SAFETY: a checked lookup, and a place of the bucket; words are read whole.
        unsafe {
            let place = &raw const (*bucket).keys[i];
            if place.read_volatile() == key {
                order::between_loads();
                let value = (&raw const (*bucket).values[i]).read_volatile();
                order::between_loads();
                if place.read_volatile() == key {
                    return Some(VipValue::from_word(value));
                }
            }
        }
        i += 1;
    }
    None
}

/// The index of the node with this address.
#[inline(always)]
pub fn node(addr: Be32) -> Option<u32> {
    if let Some(&CachedNode { addr: near, index }) = NEAR_NODES.get(addr.get() & (NODE_CACHE_MAX - 1))
        && near == addr
    {
        return Some(index);
    }
    // SAFETY: copied at once; an index is one word.
    unsafe { NODE_BY_ADDR.get(addr) }.copied()
}

/// The next hop of packets between two addresses, if the kernel was asked for it a moment ago.
#[inline(always)]
pub fn next_hop(src: Be32, dst: Be32) -> Option<&'static NextHop> {
    let (ends, now) = (ends(src, dst), moment());
    NEXT_HOPS.get(place(ends)).filter(|hop| hop.ends == ends && hop.resolved_at == now)
}

/// Caches a next hop for a moment; after that, changes of the kernel's routes and neighbours take effect
/// here, too.
#[inline(always)]
pub fn keep_next_hop(src: Be32, dst: Be32, way: Vlan, dmac: [u8; 6], smac: [u8; 6]) -> Option<&'static NextHop> {
    let ends = ends(src, dst);
    let hop = NEXT_HOPS.get_ptr_mut(place(ends))?;
    // SAFETY: this CPU's own value; the lookup checked that it is there.
    unsafe {
        *hop = NextHop { ends, ifindex: way.uplink, resolved_at: moment(), dmac, smac, tag: way.tag };
        Some(&*hop)
    }
}

#[inline(always)]
const fn ends(src: Be32, dst: Be32) -> u64 {
    (src.raw() as u64) << 32 | dst.raw() as u64
}

#[inline(always)]
const fn place(ends: u64) -> u32 {
    (ends.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - NEXT_HOPS_MAX.ilog2())) as u32
}

/// The current time in units of 64 jiffies: 1/16 s at the fastest tick, 2/3 s at the slowest. Practically
/// never zero, which means "not cached".
#[inline(always)]
fn moment() -> u32 {
    // SAFETY: the helper has no preconditions.
    (unsafe { bpf_jiffies64() } >> 6) as u32
}
