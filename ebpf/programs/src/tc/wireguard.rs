//! Moves frames between the WireGuard device, its veth pair and the uplink, as [`wireguard`] shows.

use crate::{
    shared::{ip::redirect, lookup, wireguard},
    tc::{self, Skb},
};
use abi::{Reason, Uplink, programs};
use aya_ebpf::{bindings::TC_ACT_UNSPEC, macros::classifier, programs::TcContext};
use packet::{Bytes, set_macs};

/// Gives a decrypted packet an Ethernet header. It then goes to `tc_in_uplink` if that is loaded,
/// and otherwise through the veth pair to `xdp_uplink`.
#[classifier]
pub fn tc_wireguard_decrypted(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_wireguard_decrypted(&ctx))
}

#[inline(always)]
fn try_tc_wireguard_decrypted(ctx: &TcContext) -> Result<i32, Reason> {
    tc::interfaces::add_ethernet(ctx).ok_or(Reason::AdjustRoomFailed)?;
    tc::pull(ctx, tc::HEADERS);
    tc::tail_call_or_pass(ctx, programs::TC_INGRESS_BASE + programs::RECIRCULATE);
    Ok(redirect(wireguard::tc_end()) as i32)
}

/// Handles frames that XDP has sent into the veth pair. Tunnelled ones go to the WireGuard device.
/// All others are replies to clients, and leave by the uplink.
#[classifier]
pub fn tc_wireguard_sent(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_wireguard_sent(&ctx))
}

#[inline(always)]
fn try_tc_wireguard_sent(ctx: &TcContext) -> Result<i32, Reason> {
    let uplink = lookup::uplink().ok_or(Reason::ProgramMissing)?;
    let is_tunnelled = Skb { ctx }.get::<6>(0).ok_or(Reason::Truncated)? == wireguard::ENCRYPT_MAC;
    Ok(redirect(if is_tunnelled { wireguard::device() } else { uplink.ifindex }) as i32)
}

/// Handles decrypted frames that XDP has passed. The node's stack gets them by the uplink, as it
/// does without WireGuard, so that the same firewall rules and programs apply.
#[classifier]
pub fn tc_wireguard_passed(ctx: TcContext) -> i32 {
    pass_decrypted(&ctx)
}

#[inline(always)]
pub fn pass_decrypted(ctx: &TcContext) -> i32 {
    tc::verdict(try_pass_decrypted(ctx))
}

#[inline(always)]
fn try_pass_decrypted(ctx: &TcContext) -> Result<i32, Reason> {
    let uplink = lookup::uplink().ok_or(Reason::ProgramMissing)?;
    set_macs(&mut Skb { ctx }, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
    Ok(tc::to_ingress(ctx, uplink.ifindex))
}

/// The action for a frame that was tunnelled at an egress, which need not be the uplink's.
#[inline(always)]
pub fn encrypt_or_pass(ctx: &TcContext, uplink: &Uplink) -> i32 {
    if wireguard::is_enabled() || tc::ifindex(ctx) != uplink.ifindex {
        tc::veth::send_tunnelled(ctx, uplink)
    } else {
        TC_ACT_UNSPEC
    }
}
