//! Applies [`strict`] and the [`fence`] at the uplink's ingress, to ports of the node itself. Docker and Podman
//! publish ports by NAT, so the node never looks for a listener of those connections, and
//! `intention_check` does not run. The engines publish for IPv4 only.

use super::{
    Port,
    strict::{self, Admission},
};
use crate::{
    shared::{ip, lookup, telemetry::edges},
    sock::{fence, tuple::SocketTuple},
    tc::{self, Skb, offload},
};
use abi::{
    Be16, Ip6, PROTO_TCP, Uplink,
    mesh::{PORT_LOCAL, PORT_STRICT},
};
use aya_ebpf::{
    bindings::{TC_ACT_SHOT, TC_ACT_UNSPEC},
    macros::classifier,
    programs::TcContext,
};
use packet::{Bytes, Ipv4, L3, RESET_LEN, TCP_ACK, TCP_SYN, Transport, ether_type, swap_macs};

/// The bits of an IPv4 header's fragment field that hold the offset.
const FRAGMENT_OFFSET: u16 = 0x1fff;
const TCP_FLAGS_AT: usize = 13;

/// Resets plain connections to the node's strict ports.
#[classifier]
pub fn tc_strict(ctx: TcContext) -> i32 {
    try_tc_strict(&ctx).unwrap_or(TC_ACT_UNSPEC)
}

/// Returns `None` for a packet that may pass.
#[inline(always)]
fn try_tc_strict(ctx: &TcContext) -> Option<i32> {
    let uplink = lookup::uplink().filter(|_| super::is_enabled() || fence::is_enabled())?;
    let skb = Skb { ctx };
    tc::pull(ctx, tc::HEADERS);
    ether_type(&skb).ok()?;

    // Only a SYN is checked. The headers are read by hand, because IP options and short fragments
    // must not hide one.
    let [version_and_len, .., offset_high, offset_low, _, proto] = skb.get::<10>(L3)?;
    if proto != PROTO_TCP || u16::from_be_bytes([offset_high, offset_low]) & FRAGMENT_OFFSET != 0 {
        return None;
    }
    let at = L3 + (version_and_len & 0xf) as usize * 4;
    if ctx.load::<u8>(at + TCP_FLAGS_AT).is_ok_and(|flags| flags & (TCP_SYN | TCP_ACK) != TCP_SYN) {
        return None;
    }

    // Find the port. Those of allocations are checked by the socket lookup in their own namespace.
    let ip = Ipv4::read(&skb, L3).ok()?;
    let ports = ctx.load::<u32>(at).ok()?;
    let remote_port = Be16::from_raw(ports as u16);
    let local_port = Be16::from_raw((ports >> 16) as u16);
    if edges::is_in_overlay(ip.dst) {
        return None;
    }

    let local = Ip6::MAPPED.map_ipv4(ip.dst);
    let remote = Ip6::MAPPED.map_ipv4(ip.src);
    let tuple = SocketTuple { local, remote, local_port, remote_port };
    if !(fence::is_enabled() && fence::refuses(&tuple, PROTO_TCP)) {
        let port = Port::at(ip.dst, local_port);
        let is_strict = super::is_enabled() && port.has(PORT_LOCAL) && port.has(PORT_STRICT);
        if !is_strict || strict::check(&tuple) != Admission::Refused {
            return None;
        }
    }
    Some(reset(ctx, uplink).unwrap_or(TC_ACT_SHOT))
}

/// Turns the SYN into its reset, and returns the action that sends it. Returns `None` for a packet
/// with options or a fragment.
#[inline(always)]
fn reset(ctx: &TcContext, uplink: &Uplink) -> Option<i32> {
    let mut skb = Skb { ctx };
    let ip = Ipv4::parse(&skb, L3).ok()?;
    let l4 = Transport::parse(&skb, L3, &ip).ok()?;
    packet::reset(&mut skb, L3, &ip, &l4)?;
    offload::repair(ctx, &l4).ok()?;
    swap_macs(&mut skb)?;
    tc::resize(ctx, RESET_LEN).ok()?;
    // An allocation on another node is reached through the tunnel, which the program at the host
    // veth provides.
    let is_tunnelled = uplink.host_veth != 0 && edges::is_in_overlay(ip.src);
    Some(if is_tunnelled { ip::redirect(uplink.host_veth) as i32 } else { tc::reflect(ctx) })
}
