//! Frames with a VLAN tag, under XDP. Under TC, the kernel keeps the tag beside the packet.
//!
//! A tag that only carries a priority is removed for good. The tag of a
//! VLAN is removed while the frame is processed, and added again to what goes back into the VLAN:
//! an answer to the sender, or the frame itself if it is for the network stack.
//!
//! ```text
//! xdp_uplink ─ xdp_vlan: tag off ─┬─ xdp_uplink ─ ... ─┬─ tunnel, allocation: like any other frame
//!                                 └── tag on ◄─────────┴─ the stack
//! ```
//!
//! Later packets to such clients follow the node's routes, which lead to the kernel's interface for
//! the VLAN ([`abi::Vlan`]).

use crate::{
    shared::maps::TAG,
    uplink::frame::{
        tail_call,
        xdp::{XdpFrame, verdict},
    },
};
use abi::{Reason, programs};
use aya_ebpf::{
    bindings::xdp_action::{XDP_PASS, XDP_TX},
    macros::xdp,
    programs::XdpContext,
};
use core::hint::black_box;
use packet::{Bytes, put_tag, without_tags};

/// Strips the frame's tag, runs `xdp_uplink` on it, and restores the tag if the frame goes to the
/// stack.
#[xdp(frags)]
pub fn xdp_vlan(ctx: XdpContext) -> u32 {
    verdict(try_xdp_vlan(&ctx))
}

#[inline(always)]
fn try_xdp_vlan(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = XdpFrame::new(ctx);
    let untagged = without_tags(&frame).ok_or(Reason::Vlan)?;
    frame
        .adjust_head(untagged.removed_len as i32)
        .and_then(|()| frame.put(0, untagged.header))
        .ok_or(Reason::AdjustRoomFailed)?;
    // A tag with only a priority is not restored.
    if untagged.tag == 0 {
        return tail_call(&frame, programs::RECIRCULATE);
    }

    // While the other programs run, `TAG` tells `transmit` which VLAN their answers belong in.
    let tag = TAG.get_ptr_mut(0).ok_or(Reason::ProgramMissing)?;
    // SAFETY: this is a per-CPU value, here and below; the lookup checked that it is there.
    unsafe { *tag = untagged.tag };
    let action = recirculate(ctx);
    // SAFETY: as above.
    unsafe { *tag = 0 };
    if action == XDP_PASS {
        push_tag(&mut frame, untagged.tag)?;
    }
    Ok(action)
}

/// Runs `xdp_uplink` on the frame, and returns its action.
///
/// This must stay a real function call: a program that is reached by tail call returns to the
/// caller of the function that made the tail call. If this were inlined, the compiler would assume
/// that only this function's own verdict can come back.
#[inline(never)]
fn recirculate(ctx: &XdpContext) -> u32 {
    black_box(verdict(tail_call(&XdpFrame::new(ctx), programs::RECIRCULATE)))
}

/// Adds a VLAN tag to the frame.
#[inline(always)]
pub fn push_tag(frame: &mut XdpFrame, tag: u32) -> Result<(), Reason> {
    frame.adjust_head(-(packet::TAG as i32)).and_then(|()| put_tag(frame, tag)).ok_or(Reason::AdjustRoomFailed)
}

/// Sends the frame back out of the uplink, in the VLAN that it came from.
#[inline(always)]
pub fn transmit(frame: &mut XdpFrame) -> Result<u32, Reason> {
    // SAFETY: this is a per-CPU value, copied at once.
    let tag = TAG.get_ptr(0).map_or(0, |tag| unsafe { *tag });
    if tag != 0 {
        push_tag(frame, tag)?;
    }
    Ok(XDP_TX)
}
