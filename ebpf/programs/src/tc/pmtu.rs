//! Checks packets against the path MTU under TC, and hands those that are too big to the programs
//! that fragment them or send an ICMP error.

use crate::{
    shared::{
        admission::tail_call_state,
        mtu::{inner, to_entry},
    },
    tc::{self, Skb},
};
use abi::{Be32, MTU_MIN, PROTO_TCP, Reason, Uplink, programs};
use aya_ebpf::programs::TcContext;
use packet::{Bytes, IPV4, L3, UDP, ipv6::IPV6};

/// Whether the packet is longer than `mtu`. For one that is segmented later (GSO), its segments
/// count.
#[inline(always)]
pub fn is_exceeded(ctx: &TcContext, total_len: u32, mtu: u32) -> bool {
    total_len > mtu && segment_len(ctx).is_none_or(|len| len > mtu)
}

/// As [`is_exceeded`], for a reply that goes through `return_node`. Only replies through another
/// node use the tunnel. Short ones fit into every tunnel and skip the lookup.
#[inline(always)]
pub fn is_exceeded_by_reply(ctx: &TcContext, total_len: u32, return_node: Be32, uplink: &Uplink) -> bool {
    total_len > inner(MTU_MIN)
        && !return_node.is_zero()
        && return_node != uplink.addr
        && is_exceeded(ctx, total_len, to_entry(return_node, uplink))
}

/// The length of the packets that this one is segmented into. `None` if it is sent whole.
#[inline(always)]
fn segment_len(ctx: &TcContext) -> Option<u32> {
    let skb = Skb { ctx };
    let payload = tc::gso_size(ctx);
    if payload == 0 {
        return None;
    }
    // Each segment repeats the IP and transport headers. The first four bits are the IP version,
    // and the protocol is at offset 9 in IPv4 and 6 in IPv6.
    let header = skb.get::<10>(L3)?;
    let (ip_len, proto, offset) = if header[0] >> 4 == 4 {
        (IPV4, header[9], skb.get::<1>(L3 + IPV4 + TCP_DATA_OFFSET))
    } else {
        (IPV6, header[6], skb.get::<1>(L3 + IPV6 + TCP_DATA_OFFSET))
    };
    let transport_len = if proto == PROTO_TCP { (offset?[0] >> 4) as u32 * 4 } else { UDP as u32 };
    Some(ip_len as u32 + transport_len + payload)
}

/// Where a TCP header has its own length.
const TCP_DATA_OFFSET: usize = 12;

/// Fragments an IPv4 packet that is longer than `mtu`, or sends an ICMP error if it has DF set.
#[inline(always)]
pub fn fragment(ctx: &TcContext, mtu: u32) -> Result<i32, Reason> {
    tail_call_state()?.mtu = mtu;
    tc::tail_call(ctx, programs::TC_FRAGMENT)
}

/// Sends an ICMP error for a packet that is longer than `mtu`. The packet must still be unmodified.
#[inline(always)]
pub fn send_too_big(ctx: &TcContext, mtu: u32) -> Result<i32, Reason> {
    tail_call_state()?.mtu = mtu;
    tc::tail_call(ctx, programs::TC_ICMP_ERROR)
}
