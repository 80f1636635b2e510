//! What fits between two nodes: the smaller of their uplinks' MTUs, less the tunnel's headers.
//!
//! An allocation's routes only know its own node's MTU. That is enough for TCP inside the mesh, where each end offers the
//! MSS of its own node. A client outside knows nothing of the tunnel, and the backend nothing of the entry node, so the
//! backend's node lowers the MSS in both directions. Packets that are still too big are fragmented (`tc_cut`) or answered
//! by ICMP (`tc_tell`, `tell`).

use abi::{Be32, MTU_MIN, PROTO_TCP, Reason, Uplink, programs};
use aya_ebpf::programs::TcContext;
use packet::{Bytes, ENCAP, IPV4, L3, TCP, UDP, ipv6::IPV6};

use crate::{
    deliver::parked,
    maps::NODES,
    near,
    tc::{self, Skb},
};

/// The largest inner packet for the tunnel to the node with this index.
#[inline(always)]
pub fn to_node(node: u32, uplink: &Uplink) -> u32 {
    inside(NODES.get(node).map_or(uplink.mtu, |node| node.mtu(uplink)))
}

/// The largest inner packet for the tunnel to the node with this address.
#[inline(always)]
pub fn to_entry(entry: Be32, uplink: &Uplink) -> u32 {
    near::node(entry).map_or(inside(uplink.mtu), |node| to_node(node, uplink))
}

/// The largest inner packet for a tunnel over a link with this MTU.
#[inline(always)]
pub const fn inside(link_mtu: u16) -> u32 {
    link_mtu.saturating_sub(ENCAP as u16) as u32
}

/// The MSS of segments that fit into `mtu`, behind an IP header of `ip_len` bytes.
#[inline(always)]
pub const fn mss(mtu: u32, ip_len: usize) -> u16 {
    (mtu as u16).saturating_sub((ip_len + TCP) as u16)
}

/// The MSS for flows that come through this entry node, if its MTU is smaller than this node's.
#[inline(always)]
pub fn lower_mss(entry: Be32, ip_len: usize, uplink: &Uplink) -> Option<u16> {
    let mtu = NODES.get(near::node(entry)?)?.mtu(uplink);
    (mtu < uplink.mtu).then_some(mss(inside(mtu), ip_len))
}

/// Whether the packet is longer than `mtu`. For one that is segmented later (GSO), its segments count.
#[inline(always)]
pub fn is_exceeded(ctx: &TcContext, total_len: u32, mtu: u32) -> bool {
    total_len > mtu && segment_len(ctx).is_none_or(|len| len > mtu)
}

/// As [`is_exceeded`], for a reply. Only replies through another node (`back_by`) use the tunnel. Short ones fit into
/// every tunnel, which spares them the lookup.
#[inline(always)]
pub fn is_exceeded_by_reply(ctx: &TcContext, total_len: u32, back_by: Be32, uplink: &Uplink) -> bool {
    total_len > inside(MTU_MIN)
        && !back_by.is_zero()
        && back_by != uplink.addr
        && is_exceeded(ctx, total_len, to_entry(back_by, uplink))
}

/// The length of the packets that this one is segmented into. None if it is sent whole.
#[inline(always)]
fn segment_len(ctx: &TcContext) -> Option<u32> {
    let (skb, payload) = (Skb { ctx }, tc::gso_size(ctx));
    if payload == 0 {
        return None;
    }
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

/// Fragments an IPv4 packet that is longer than `mtu`, or answers it if its sender forbids that.
#[inline(always)]
pub fn fragment(ctx: &TcContext, mtu: u32) -> Result<i32, Reason> {
    parked()?.mtu = mtu;
    tc::call(ctx, programs::TC_FRAGMENT)
}

/// Answers a packet that is longer than `mtu` by ICMP. The packet must still be as its sender wrote it.
#[inline(always)]
pub fn answer_too_big(ctx: &TcContext, mtu: u32) -> Result<i32, Reason> {
    parked()?.mtu = mtu;
    tc::call(ctx, programs::TC_ICMP_ERROR)
}
