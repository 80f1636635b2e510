//! Packets with IPv4 options. Those for a service, and replies, lose their options and are then processed like any
//! other.

use abi::{Reason, VipKey};
use aya_ebpf::{
    bindings::{BPF_F_ADJ_ROOM_FIXED_GSO, TC_ACT_UNSPEC, xdp_action::XDP_PASS},
    helpers::bpf_redirect,
    macros::{classifier, xdp},
    programs::{TcContext, XdpContext},
};
use packet::{Bytes, ETHERNET, Ipv4, L3, Skip, TCP, WithoutOptions, without_options};

use crate::{
    count, flow,
    frame::{Frame, settle},
    near,
    tc::{self, Skb},
    tc_veth::{is_for_service, on_other},
    xdp_uplink::call,
};

#[xdp(frags)]
pub fn xdp_options(ctx: XdpContext) -> u32 {
    settle(try_xdp_options(&ctx))
}

#[inline(always)]
fn try_xdp_options(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let ip = Ipv4::parse_any(&frame, L3).map_err(|_| Reason::Truncated)?;
    let (plain, l4) = match without_options(&frame) {
        Ok(found) => found,
        Err(Skip::Transport) => return Ok(XDP_PASS),
        Err(Skip::Truncated) => return Err(Reason::Truncated),
        Err(_) => return Err(Reason::Ipv4Options),
    };
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    if near::frontend(&key).is_none() {
        return Ok(XDP_PASS);
    }
    frame.move_start(plain.removed_len as i32).ok_or(Reason::AdjustRoomFailed)?;
    frame.put(0, plain.headers).ok_or(Reason::AdjustRoomFailed)?;
    call(&frame, abi::programs::RECIRCULATE)
}

/// As [`xdp_options`], for what an allocation or the node's own stack sends.
#[classifier]
pub fn tc_options(ctx: TcContext) -> i32 {
    tc::settle(try_tc_options(&ctx))
}

#[inline(always)]
fn try_tc_options(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = tc::uplink() else { return Ok(TC_ACT_UNSPEC) };
    tc::pull(ctx, ETHERNET + HEADER_MAX + TCP);
    let Ok(ip) = Ipv4::parse_any(&Skb { ctx }, L3) else { return Ok(TC_ACT_UNSPEC) };
    let is_own = ip.src == uplink.addr;
    match without_options(&Skb { ctx }) {
        Ok((plain, l4)) => {
            if flow::lookup(&tc::key_of_reply(&ip, &l4, uplink))?.is_some() {
                drop_options(ctx, &plain)?;
                let (ifindex, flags) = tc::hook(ctx);
                // SAFETY: the helper has no preconditions.
                return Ok(unsafe { bpf_redirect(ifindex, flags) as i32 });
            }
            // The node's own sockets were connected to a backend already.
            if !is_own && is_for_service(&ip, &l4) {
                drop_options(ctx, &plain)?;
                return tc::call(ctx, abi::programs::TC_SERVICE);
            }
        }
        Err(Skip::Fragment) => count::reason(Reason::Ipv4Options),
        Err(_) => {}
    }
    // The node's own packets are on their way already, as its routes say.
    if is_own { Ok(TC_ACT_UNSPEC) } else { on_other(ctx, &ip, uplink) }
}

#[inline(always)]
fn drop_options(ctx: &TcContext, plain: &WithoutOptions) -> Result<(), Reason> {
    let (less, flags) = (-(plain.removed_len as i32), BPF_F_ADJ_ROOM_FIXED_GSO as u64);
    ctx.adjust_room(less, tc::ADJ_ROOM_MAC, flags).map_err(|_| Reason::AdjustRoomFailed)?;
    Skb { ctx }.put(0, plain.headers).ok_or(Reason::AdjustRoomFailed)
}

/// The longest IPv4 header.
const HEADER_MAX: usize = 60;
