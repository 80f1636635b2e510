//! IPv4 options in packets from an allocation or the node's own stack. Packets for a service, and
//! replies, lose their options and are then processed like any other.

use crate::{
    shared::{flow_table, lookup, telemetry::metrics},
    tc::{
        self, Skb,
        veth::{is_for_service, on_other},
    },
};
use abi::Reason;
use aya_ebpf::{
    bindings::{BPF_F_ADJ_ROOM_FIXED_GSO, TC_ACT_UNSPEC},
    helpers::bpf_redirect,
    macros::classifier,
    programs::TcContext,
};
use packet::{Bytes, ETHERNET, Ipv4, L3, Skip, TCP, WithoutOptions, without_options};

/// As `xdp_options`, for packets from an allocation or the node's own stack.
#[classifier]
pub fn tc_options(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_options(&ctx))
}

#[inline(always)]
fn try_tc_options(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = lookup::uplink() else { return Ok(TC_ACT_UNSPEC) };
    tc::pull(ctx, ETHERNET + HEADER_MAX + TCP);
    let Ok(ip) = Ipv4::parse_any(&Skb { ctx }, L3) else { return Ok(TC_ACT_UNSPEC) };
    let is_from_host = ip.src == uplink.addr;
    match without_options(&Skb { ctx }) {
        Ok((stripped, l4)) => {
            // A reply runs through the first program again, without its options.
            if flow_table::lookup(&tc::key_of_reply(&ip, &l4, uplink))?.is_some() {
                drop_options(ctx, &stripped)?;
                let (ifindex, flags) = tc::hook(ctx);
                // SAFETY: the helper has no preconditions.
                return Ok(unsafe { bpf_redirect(ifindex, flags) as i32 });
            }
            // The node's own sockets were connected to a backend already.
            if !is_from_host && is_for_service(&ip, &l4) {
                drop_options(ctx, &stripped)?;
                return tc::tail_call(ctx, abi::programs::TC_SERVICE);
            }
        }
        Err(Skip::Fragment) => metrics::reason(Reason::Ipv4Options),
        Err(_) => {}
    }
    // The node's own packets have already been routed.
    if is_from_host { Ok(TC_ACT_UNSPEC) } else { on_other(ctx, &ip, uplink) }
}

/// Removes the options from the packet.
#[inline(always)]
fn drop_options(ctx: &TcContext, stripped: &WithoutOptions) -> Result<(), Reason> {
    let delta = -(stripped.removed_len as i32);
    ctx.adjust_room(delta, tc::ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO as u64).map_err(|_| Reason::AdjustRoomFailed)?;
    Skb { ctx }.put(0, stripped.headers).ok_or(Reason::AdjustRoomFailed)
}

/// The longest IPv4 header.
const HEADER_MAX: usize = 60;
