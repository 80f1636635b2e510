//! The path MTU between two nodes: the smaller of their uplinks' MTUs, minus the tunnel headers.
//!
//! An allocation's routes only have its own node's MTU. That is enough for TCP inside the overlay,
//! where each end offers the MSS of its own node. An external client knows nothing of the tunnel,
//! and the backend nothing of the entry node, so the backend's node clamps the MSS in both
//! directions. Packets that are still too big are fragmented (`tc_fragment`) or get an ICMP error
//! (`tc_icmp_error`, `xdp_icmp_error`).

use crate::shared::{lookup, maps::NODES};
use abi::{Be32, MTU_MIN_IPV6, Uplink};
use packet::{ENCAP, TCP, ipv6::IPV6};

/// The largest inner packet for the tunnel to the node with this index.
#[inline(always)]
pub fn to_node(node: u32, uplink: &Uplink) -> u32 {
    inner(NODES.get(node).map_or(uplink.mtu, |node| node.mtu(uplink)))
}

/// The largest inner packet for the tunnel to the node with this address. An unknown node is taken
/// to have this node's MTU.
#[inline(always)]
pub fn to_entry(entry: Be32, uplink: &Uplink) -> u32 {
    lookup::node(entry).map_or(inner(uplink.mtu), |node| to_node(node, uplink))
}

/// The largest inner packet for a tunnel over a link with this MTU.
#[inline(always)]
pub const fn inner(link_mtu: u16) -> u32 {
    link_mtu.saturating_sub(ENCAP as u16) as u32
}

/// The MSS of segments that fit into `mtu`, behind an IP header of `ip_len` bytes.
#[inline(always)]
pub const fn mss(mtu: u32, ip_len: usize) -> u16 {
    (mtu as u16).saturating_sub((ip_len + TCP) as u16)
}

/// The MSS for flows that come through this entry node, if its MTU is smaller than this node's.
/// Also if the tunnel is too small for IPv6, whose stacks never offer less than fits 1,280 bytes.
#[inline(always)]
pub fn lower_mss(entry: Be32, ip_len: usize, uplink: &Uplink) -> Option<u16> {
    let mtu = NODES.get(lookup::node(entry)?)?.mtu(uplink);
    (mtu < uplink.mtu || ip_len == IPV6 && inner(mtu) < MTU_MIN_IPV6).then_some(mss(inner(mtu), ip_len))
}
