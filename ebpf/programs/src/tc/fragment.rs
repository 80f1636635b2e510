//! Fragments datagrams that are too long for another node, unless they have DF set. The first
//! fragment is recirculated at the hook where the datagram came from. The rest is forwarded like
//! any later fragment, and comes here again if it is still too long. Each round takes two of the 33
//! tail calls that a packet has, which is enough for 14 fragments.
//!
//! ```text
//! client ─ xdp_uplink ─ xdp_icmp_error ─ the host veth ─ tc_veth ─ tc_service ─┐
//! an allocation, the node's own stack ─ tc_veth, tc_uplink ─ tc_icmp_frag ─────┴─ tc_fragment ─ tc_icmp_frag
//! ```
//!
//! A packet whose checksum is [offloaded](offload) also goes through the host veth pair, which
//! completes it first.

use crate::{
    shared::{admission::tail_call_state, ip::redirect, lookup, telemetry::metrics},
    tc::{self, Skb, offload},
};
use abi::{Reason, barrier_var, programs};
use aya_ebpf::{
    helpers::{bpf_clone_redirect, bpf_skb_load_bytes, bpf_skb_store_bytes},
    macros::classifier,
    programs::TcContext,
};
use packet::{Fragmentation, IPV4, Ipv4, L3, Transport, checksum_at, has_more_fragments, may_fragment};

/// How many bytes are moved at a time. A power of two, so that the verifier can follow the bounds.
const CHUNK: usize = 256;
/// Enough chunks for 16 KiB. The kernel's helpers do not resize longer packets.
const CHUNKS_MAX: u32 = 64;
/// Offset of the IP payload in a frame without options.
const PAYLOAD: usize = L3 + IPV4;

/// Splits the packet in two at the MTU in the tail call state, or has an ICMP error sent if that is
/// not possible.
#[classifier]
pub fn tc_fragment(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_fragment(&ctx))
}

#[inline(always)]
fn try_tc_fragment(ctx: &TcContext) -> Result<i32, Reason> {
    if !may_fragment(&Skb { ctx }, L3) || tc::is_gso(ctx) {
        return tc::tail_call(ctx, programs::TC_ICMP_ERROR);
    }
    let ip = Ipv4::parse_any(&Skb { ctx }, L3).map_err(|_| Reason::Truncated)?;
    // A card cannot complete the checksum of a datagram that is in pieces.
    if has_partial_checksum(ctx) {
        return complete_checksum(ctx);
    }
    let split = Fragmentation::of(&Skb { ctx }, L3, &ip, tail_call_state()?.mtu as u16).ok_or(Reason::TooBig)?;

    // Send a copy with the header of the first fragment. `trim` cuts it to length when it comes
    // round.
    split.put_first(&mut Skb { ctx }, L3).ok_or(Reason::Truncated)?;
    recirculate(ctx).map_err(|_| Reason::AdjustRoomFailed)?;

    // Turn this packet into the rest of the datagram.
    move_to_front(ctx, split.first as u32, split.rest as u32)?;
    tc::resize(ctx, PAYLOAD + split.rest as usize).map_err(|_| Reason::AdjustRoomFailed)?;
    split.put_rest(&mut Skb { ctx }, L3).ok_or(Reason::Truncated)?;
    metrics::reason(Reason::FragmentedForTunnel);
    tc::tail_call(ctx, programs::TC_ICMP_FRAG)
}

/// Whether the packet's transport checksum is yet to be completed. Packets with options are not
/// fragmented, and fragments have no such checksum, so neither needs to be parsed.
#[inline(always)]
fn has_partial_checksum(ctx: &TcContext) -> bool {
    let skb = Skb { ctx };
    let l4 = Ipv4::parse(&skb, L3).and_then(|ip| Transport::parse(&skb, L3, &ip));
    l4.is_ok_and(|l4| offload::is_partial(ctx, PAYLOAD + checksum_at(&l4)))
}

/// Sends the packet through the host veth pair, which has no checksum offload, and so to `tc_veth`
/// again.
#[inline(always)]
fn complete_checksum(ctx: &TcContext) -> Result<i32, Reason> {
    let uplink = lookup::uplink().ok_or(Reason::TooBig)?;
    // If the packet comes from that pair, somebody has enabled the offload there, and the packet
    // would go round forever.
    if uplink.host_veth == 0 || uplink.host_veth_peer == 0 || uplink.host_veth_peer == tc::ifindex(ctx) {
        return tc::tail_call(ctx, programs::TC_ICMP_ERROR);
    }
    Ok(redirect(uplink.host_veth) as i32)
}

/// Trims a first fragment to its length. It is recirculated as a copy of the whole datagram,
/// because there is nowhere else to keep the rest meanwhile.
#[inline(always)]
pub fn trim(ctx: &TcContext) -> Result<(), Reason> {
    let skb = Skb { ctx };
    let Ok(ip) = Ipv4::read(&skb, L3) else { return Ok(()) };
    let end = L3 + ip.total_len as usize;
    if has_more_fragments(&skb, L3) && ctx.len() as usize > end {
        tc::resize(ctx, end).map_err(|_| Reason::AdjustRoomFailed)?;
    }
    Ok(())
}

/// Moves `len` bytes of the payload from the offset `from` to its start.
#[inline(always)]
fn move_to_front(ctx: &TcContext, from: u32, len: u32) -> Result<(), Reason> {
    let skb = ctx.skb.skb;
    let mut chunk = [0_u64; CHUNK / 8];
    for index in 0..CHUNKS_MAX {
        let done = index * CHUNK as u32;
        // The barrier keeps the constant bound of the loop, by which the verifier sees that it
        // ends.
        if done >= barrier_var(len) {
            return Ok(());
        }
        let to = PAYLOAD as u32 + done;
        let size = (len - done).min(CHUNK as u32);
        // SAFETY: the context is the one the program was called with; `chunk` has room for what is
        // asked for.
        let is_moved = unsafe {
            bpf_skb_load_bytes(skb.cast(), to + from, chunk.as_mut_ptr().cast(), within_chunk(size)) == 0
                && bpf_skb_store_bytes(skb.cast(), to, chunk.as_ptr().cast(), within_chunk(size), 0) == 0
        };
        if !is_moved {
            return Err(Reason::AdjustRoomFailed);
        }
    }
    Err(Reason::TooBig)
}

/// The same length, with bounds that the verifier tracks. Kernel 5.15 loses those of a 32-bit value
/// spilled to the stack.
#[inline(always)]
fn within_chunk(len: u32) -> u32 {
    barrier_var(len).wrapping_sub(1) % CHUNK as u32 + 1
}

/// Sends a copy of the packet through the hook that this program is attached to once more.
#[inline(always)]
fn recirculate(ctx: &TcContext) -> Result<(), i64> {
    let (ifindex, flags) = tc::hook(ctx);
    // SAFETY: the context is the one the program was called with; the helper has no preconditions.
    let status = unsafe { bpf_clone_redirect(ctx.skb.skb.cast(), ifindex, flags) };
    if status == 0 { Ok(()) } else { Err(status) }
}
