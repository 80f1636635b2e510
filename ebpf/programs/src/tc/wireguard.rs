//! Moves frames between the WireGuard device, its veth pair and the uplink, as [`wireguard`] shows.

use crate::{
    shared::{ip::redirect, lookup, wireguard},
    tc::{self, Skb},
};
use abi::Reason;
use aya_ebpf::{bindings::TC_ACT_UNSPEC, helpers::bpf_skb_change_head, macros::classifier, programs::TcContext};
use packet::{Bytes, ETHERNET, set_macs};

/// The Ethernet header of a decrypted packet. Tunnels are IPv4, and peers may send nothing else.
const HEADER: [u8; ETHERNET] = [2, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0x08, 0x00];

/// Gives a decrypted packet an Ethernet header, and sends it through the veth pair to `xdp_uplink`.
#[classifier]
pub fn tc_wireguard_decrypted(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_wireguard_decrypted(&ctx))
}

#[inline(always)]
fn try_tc_wireguard_decrypted(ctx: &TcContext) -> Result<i32, Reason> {
    // SAFETY: the context is the one the program was called with; every access reloads its
    // pointers.
    if unsafe { bpf_skb_change_head(ctx.skb.skb, ETHERNET as u32, 0) } != 0 {
        return Err(Reason::AdjustRoomFailed);
    }
    Skb { ctx }.put(0, HEADER).ok_or(Reason::AdjustRoomFailed)?;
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
    tc::verdict(try_tc_wireguard_passed(&ctx))
}

#[inline(always)]
fn try_tc_wireguard_passed(ctx: &TcContext) -> Result<i32, Reason> {
    let uplink = lookup::uplink().ok_or(Reason::ProgramMissing)?;
    set_macs(&mut Skb { ctx }, uplink.mac, wireguard::PASSED_MAC).ok_or(Reason::Truncated)?;
    Ok(tc::to_uplink_ingress(uplink))
}

/// The action for a frame that was tunnelled at the uplink's egress.
#[inline(always)]
pub fn encrypt_or_pass() -> i32 {
    if wireguard::is_enabled() { redirect(wireguard::device()) as i32 } else { TC_ACT_UNSPEC }
}
