//! Packets whose checksum is offloaded, as most are that an allocation or the node's own stack
//! sends.
//!
//! Their checksum field holds only the sum of the pseudo header, to which the network card adds the
//! rest. The rewrites of `packet` take every checksum for complete, so a program that has used one
//! calls [`repair`] or [`repair_v6`].

use crate::tc::Skb;
use abi::Reason;
use aya_ebpf::programs::TcContext;
use packet::{Bytes, IPV4, Ipv4, L3, Transport, checksum_at, ipv6::Ipv6, partial_checksum, partial_checksum_v6};

/// Whether the transport's checksum, whose field is at `sum_at`, is yet to be completed.
///
/// Programs cannot read that flag of the packet. But the kernel's checksum helper ignores changes
/// of the payload for exactly those checksums, so this function reports a change and looks whether
/// the field has moved.
#[inline(always)]
pub fn is_partial(ctx: &TcContext, sum_at: usize) -> bool {
    let Some(before) = Skb { ctx }.get::<2>(sum_at) else { return false };
    if ctx.l4_csum_replace(sum_at, 0, 1, 0).is_err() {
        return false;
    }
    // Read the field again, and put its old value back.
    let mut after = before;
    let is_restored = Skb { ctx }.change(sum_at, |sum| {
        after = sum;
        before
    });
    is_restored.is_some() && after == before
}

/// Makes a partial checksum match the IPv4 header again, which has no options. A complete one stays
/// as it is.
#[inline(always)]
pub fn repair(ctx: &TcContext, l4: &Transport) -> Result<(), Reason> {
    let mut skb = Skb { ctx };
    let sum_at = L3 + IPV4 + checksum_at(l4);
    if !is_partial(ctx, sum_at) {
        return Ok(());
    }
    let ip = Ipv4::read(&skb, L3).map_err(|_| Reason::Truncated)?;
    let sum = partial_checksum(ip.src, ip.dst, l4.proto, ip.total_len - IPV4 as u16);
    skb.put(sum_at, sum.to_bytes()).ok_or(Reason::Truncated)
}

/// As [`repair`], for an IPv6 packet whose transport header is `transport_at` bytes behind the
/// start of its own.
#[inline(always)]
pub fn repair_v6(ctx: &TcContext, transport_at: usize, l4: &Transport) -> Result<(), Reason> {
    let mut skb = Skb { ctx };
    let sum_at = L3 + transport_at + checksum_at(l4);
    if !is_partial(ctx, sum_at) {
        return Ok(());
    }
    let ip = Ipv6::read(&skb, L3).map_err(|_| Reason::Truncated)?;
    let sum = partial_checksum_v6(ip.src, ip.dst, l4.proto, (ip.total_len as u16).wrapping_sub(transport_at as u16));
    skb.put(sum_at, sum.to_bytes()).ok_or(Reason::Truncated)
}
