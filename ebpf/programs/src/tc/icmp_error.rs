//! Sends "packet too big" to an allocation or the node's own stack, for path MTU discovery. The MTU
//! is in the tail call state.

use crate::{
    shared::{admission::tail_call_state, ip::launder_offset, lookup, telemetry::metrics},
    tc::{self, Skb},
};
use abi::{Reason, Uplink};
use aya_ebpf::{
    bindings::{BPF_F_INGRESS, TC_ACT_UNSPEC},
    macros::classifier,
    programs::TcContext,
};
use packet::{
    Bytes, IPV4, Ipv4, L3, Skip, TCP,
    icmp::{self, IcmpError},
    ipv6::{self, IPV6, Ipv6, icmp::FragmentHeader},
    set_macs,
};

/// How much of the packet an error quotes. That includes a whole TCP header, because the kernel
/// does not shorten a packet beyond a checksum that it has yet to complete.
const QUOTE: usize = IPV4 + TCP;
const QUOTE_IPV6: usize = IPV6 + TCP;
/// Length of IPv6's fragment header.
const FRAGMENT_HEADER: usize = 8;

/// Turns the packet into an ICMP error, as if a router had sent it.
#[classifier]
pub fn tc_icmp_error(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_icmp_error(&ctx))
}

#[inline(always)]
fn try_tc_icmp_error(ctx: &TcContext) -> Result<i32, Reason> {
    let Some(uplink) = lookup::uplink() else { return Ok(TC_ACT_UNSPEC) };
    let mut skb = Skb { ctx };
    let mtu = tail_call_state()?.mtu;
    // Save both MAC addresses, which the error's headers overwrite.
    let receiver = skb.get::<6>(0);
    let sender = skb.get::<6>(6);
    let (Some(receiver), Some(sender)) = (receiver, sender) else { return Err(Reason::Truncated) };
    let written = match Ipv4::read(&skb, L3) {
        Ok(ip) => {
            make_room(ctx, QUOTE, icmp::ERROR_HEADROOM)?;
            icmp::make_error_quoting::<QUOTE, _>(&mut skb, &ip, IcmpError::too_big(mtu as u16))
        }
        Err(_) => {
            let ip = without_extensions(&mut skb)?;
            make_room(ctx, QUOTE_IPV6, ipv6::ERROR_HEADROOM)?;
            ipv6::make_error_quoting::<QUOTE_IPV6, _>(&mut skb, &ip, ipv6::Error::TooBig(mtu))
        }
    };
    written.ok_or(Reason::AdjustRoomFailed)?;
    metrics::reason(Reason::IcmpTooBigSent);
    send(ctx, [sender, receiver], uplink).ok_or(Reason::AdjustRoomFailed)
}

/// Moves the transport's first bytes right behind the IPv6 header, where the sender's kernel looks
/// for them.
#[inline(always)]
fn without_extensions(skb: &mut Skb<'_>) -> Result<Ipv6, Reason> {
    let header = Ipv6::read(skb, L3).map_err(|_| Reason::Truncated)?;
    let ip = match header.parse_first_transport(skb, L3).and_then(launder_offset) {
        Ok((ip, _)) => ip,
        // The first fragment of another protocol than TCP and UDP.
        Err(Skip::Transport) if FragmentHeader::parse(skb, L3, &header).is_some() => {
            let [proto] = skb.get::<1>(L3 + IPV6).ok_or(Reason::Truncated)?;
            Ipv6 { proto, transport_at: (IPV6 + FRAGMENT_HEADER) as u16, ..header }
        }
        Err(Skip::Transport) => return Ok(header),
        // A later fragment: the sender already got an error for the first one.
        Err(_) => return Err(Reason::TooBig),
    };
    ipv6::put_ports_first(skb, L3, &ip).ok_or(Reason::Truncated)?;
    Ok(ip)
}

/// Truncates the packet to the bytes to quote, and makes room for the error's headers in front of
/// them. The order matters: the packet must never be longer than the interface allows, not even for
/// a moment.
#[inline(always)]
fn make_room(ctx: &TcContext, quote: usize, headers: usize) -> Result<(), Reason> {
    tc::resize(ctx, L3 + quote).map_err(|_| Reason::TooBig)?;
    ctx.adjust_room(headers as i32, tc::ADJ_ROOM_MAC, 0).map_err(|_| Reason::AdjustRoomFailed)?;
    tc::pull(ctx, L3 + headers + quote);
    Ok(())
}

/// Sends the error back through the veth that the packet came in by. If the packet was on its way
/// out of the node's own stack, the error arrives through the uplink.
#[inline(always)]
fn send(ctx: &TcContext, [to, from]: [[u8; 6]; 2], uplink: &Uplink) -> Option<i32> {
    let (_, redirect_flags) = tc::hook(ctx);
    if redirect_flags == BPF_F_INGRESS as u64 {
        set_macs(&mut Skb { ctx }, to, from).map(|()| tc::reflect(ctx))
    } else {
        set_macs(&mut Skb { ctx }, uplink.mac, uplink.mac).map(|()| tc::to_ingress(ctx, uplink.ifindex))
    }
}
