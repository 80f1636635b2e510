//! Applies [`strict`] at the uplink's ingress, to ports of the node itself. Docker and Podman publish ports by NAT, so
//! the node never looks for a listener of their connections. They do so for IPv4 only.

use super::{
    Port,
    strict::{self, Admission},
};
use crate::{
    shared::{edges, ip, lookup},
    sock::traffic::Ends,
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

const FRAGMENT_OFFSET: u16 = 0x1fff;
const TCP_FLAGS_AT: usize = 13;

#[classifier]
pub fn tc_strict(ctx: TcContext) -> i32 {
    try_tc_strict(&ctx).unwrap_or(TC_ACT_UNSPEC)
}

#[inline(always)]
fn try_tc_strict(ctx: &TcContext) -> Option<i32> {
    let (uplink, skb) = (lookup::uplink().filter(|_| super::is_enabled())?, Skb { ctx });
    tc::pull(ctx, tc::HEADERS);
    ether_type(&skb).ok()?;
    // IP options and short fragments must not hide a SYN.
    let [version, .., offset_high, offset_low, _, proto] = skb.get::<10>(L3)?;
    if proto != PROTO_TCP || u16::from_be_bytes([offset_high, offset_low]) & FRAGMENT_OFFSET != 0 {
        return None;
    }
    let at = L3 + (version & 0xf) as usize * 4;
    if ctx.load::<u8>(at + TCP_FLAGS_AT).is_ok_and(|flags| flags & (TCP_SYN | TCP_ACK) != TCP_SYN) {
        return None;
    }
    let (ip, ports) = (Ipv4::read(&skb, L3).ok()?, ctx.load::<u32>(at).ok()?);
    let (remote_port, local_port) = (Be16::from_raw(ports as u16), Be16::from_raw((ports >> 16) as u16));
    let port = Port::at(ip.dst, local_port);
    if !port.has(PORT_LOCAL) || !port.has(PORT_STRICT) || edges::is_in_overlay(ip.dst) {
        return None;
    }
    let [local, remote] = [Ip6::MAPPED.map_ipv4(ip.dst), Ip6::MAPPED.map_ipv4(ip.src)];
    if strict::check(&Ends { local, remote, local_port, remote_port }) != Admission::Refused {
        return None;
    }
    Some(reset(ctx, uplink).unwrap_or(TC_ACT_SHOT))
}

/// `None` for an unusual packet.
#[inline(always)]
fn reset(ctx: &TcContext, uplink: &Uplink) -> Option<i32> {
    let mut skb = Skb { ctx };
    let ip = Ipv4::parse(&skb, L3).ok()?;
    let l4 = Transport::parse(&skb, L3, &ip).ok()?;
    packet::reset(&mut skb, L3, &ip, &l4)?;
    offload::repair(ctx, &l4).ok()?;
    swap_macs(&mut skb)?;
    tc::resize(ctx, RESET_LEN).ok()?;
    let is_tunnelled = uplink.host_veth != 0 && edges::is_in_overlay(ip.src);
    Some(if is_tunnelled { ip::redirect(uplink.host_veth) as i32 } else { tc::reflect(ctx) })
}
