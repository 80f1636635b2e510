//! The first programs at the machine's own interfaces. They choose the packets that may concern the
//! data path, give those of a layer-3 device an Ethernet header, and tail-call the logic.
//!
//! ```text
//! ingress of the uplink or a port interface ─ tc_ingress, tc_l3_ingress ─ tc_in_uplink
//! egress of another interface, or of a layer-3 uplink ─ tc_egress, tc_l3_egress ─ tc_uplink
//! ```
//!
//! The tail call also makes a rollback safe. An older agent does not know these programs and leaves
//! them attached, but it empties their program array once its own program runs.

use crate::{
    shared::{
        flow_table,
        ip::{AF_INET, redirect},
        lookup,
        maps::FRAGMENTS,
        port_interfaces,
    },
    tc::{self, Skb, pmtu},
};
use abi::{Be16, Be32, Ip6, LAYER_3_MAC, PROTO_UDP, Uplink, programs};
use aya_ebpf::{bindings::TC_ACT_UNSPEC, helpers::bpf_skb_change_head, macros::classifier, programs::TcContext};
use core::hint::black_box;
use packet::{
    Bytes, Checksum, ETHERNET, GENEVE_PORT, Ipv4, L3, Skip, Transport, checksum_at, ether_type, ipv6::Ipv6, set_macs,
    set_source,
};

/// The kernel's `PACKET_OTHERHOST`.
const OTHER_HOST: u32 = 3;
/// The bits of a tag that identify the VLAN.
const VLAN_ID: u32 = 0x0fff;

#[classifier]
pub fn tc_ingress(ctx: TcContext) -> i32 {
    on_ingress(&ctx)
}

/// The header stays on packets that are passed. The stack skips it, and later programs expect it.
#[classifier]
pub fn tc_l3_ingress(ctx: TcContext) -> i32 {
    if add_ethernet(&ctx).is_some() { on_ingress(&ctx) } else { TC_ACT_UNSPEC }
}

#[inline(always)]
fn on_ingress(ctx: &TcContext) -> i32 {
    let Some(uplink) = lookup::uplink() else { return TC_ACT_UNSPEC };
    if tc::take_handled(ctx) {
        return TC_ACT_UNSPEC;
    }
    tc::pull(ctx, tc::HEADERS);
    if ether_type(&Skb { ctx }) == Err(Skip::Ipv6) {
        tc::pull(ctx, tc::ipv6::HEADERS);
    }
    if !is_accepted(ctx, uplink) {
        return TC_ACT_UNSPEC;
    }
    tc::tail_call_or_pass(ctx, programs::TC_INGRESS_BASE + programs::RECIRCULATE)
}

#[inline(always)]
fn is_accepted(ctx: &TcContext, uplink: &Uplink) -> bool {
    // A bridge in promiscuous mode also shows its guests' frames.
    // SAFETY: the context is the one the program was called with.
    let is_for_other = unsafe { (&raw const (*ctx.skb.skb).pkt_type).read_volatile() } == OTHER_HOST;
    if is_for_other && (Skb { ctx }).get::<6>(0) != Some(uplink.mac) {
        return false;
    }
    // Tunnels, virtual addresses and the uplink's own addresses stay closed at other interfaces.
    let interface = tc::ifindex(ctx);
    if port_interfaces::exist() && interface != uplink.ifindex {
        let [_, dst] = addresses(ctx);
        return !is_in_vlan(ctx) && port_interfaces::with_address(dst) == interface;
    }
    // SAFETY: as above.
    let tag_type = unsafe { (&raw const (*ctx.skb.skb).vlan_proto).read_volatile() };
    !is_in_vlan(ctx) || tag_type == tc::ETHER_TYPE_VLAN.raw() as u32
}

/// Catches the replies of backends in the node's own network that its routes lead past the uplink.
#[classifier]
pub fn tc_egress(ctx: TcContext) -> i32 {
    if tc::take_finished(&ctx) { TC_ACT_UNSPEC } else { on_egress(&ctx) }
}

/// Only a redirect removes the Ethernet header again, so each packet comes here twice.
#[classifier]
pub fn tc_l3_egress(ctx: TcContext) -> i32 {
    if tc::take_handled(&ctx) || tc::take_finished(&ctx) || add_ethernet(&ctx).is_none() {
        return TC_ACT_UNSPEC;
    }
    let action = call_on_egress(&ctx);
    if action != TC_ACT_UNSPEC {
        return action;
    }
    tc::set_handled(&ctx);
    redirect(tc::ifindex(&ctx)) as i32
}

/// This must stay a real function call: a program that is reached by tail call returns to the
/// caller of the function that made the tail call.
#[inline(never)]
fn call_on_egress(ctx: &TcContext) -> i32 {
    black_box(on_egress(ctx))
}

#[inline(always)]
fn on_egress(ctx: &TcContext) -> i32 {
    let Some(uplink) = lookup::uplink() else { return TC_ACT_UNSPEC };
    if tc::ifindex(ctx) != uplink.ifindex && !may_be_reply(ctx, uplink) {
        return TC_ACT_UNSPEC;
    }
    tc::tail_call_or_pass(ctx, programs::TC_HOST_EGRESS)
}

/// The uplink may be a VLAN or a macvlan on top of this interface. Its frames have been seen.
#[inline(always)]
fn may_be_reply(ctx: &TcContext, uplink: &Uplink) -> bool {
    let skb = Skb { ctx };
    tc::pull(ctx, tc::HEADERS);
    match ether_type(&skb) {
        _ if is_in_vlan(ctx) => false,
        Ok(()) if skb.get::<4>(L3 + 12).map(Be32::from_bytes) == Some(uplink.addr) => {
            skb.get::<2>(tc::DESTINATION_PORT) != Some(GENEVE_PORT.to_bytes())
        }
        Ok(()) => tc::ingress_ifindex(ctx) == 0 && restore_backend_address(ctx, uplink).is_some(),
        Err(skip) => skip == Skip::Ipv6,
    }
}

/// A UDP socket at the wildcard address replies from this interface's address, but its flow has
/// the uplink's. Gives such a reply that source. `None` for all other packets.
#[inline(always)]
fn restore_backend_address(ctx: &TcContext, uplink: &Uplink) -> Option<()> {
    let mut skb = Skb { ctx };
    let ip = Ipv4::parse_any(&skb, L3).ok().filter(|ip| ip.proto == PROTO_UDP)?;
    let restored = Ipv4 { src: uplink.addr, ..ip };
    match Ipv4::parse_first(&skb, L3) {
        Ok(_) => {
            let l4 = Transport::parse(&skb, L3, &ip).ok()?;
            flow_table::lookup(&tc::key_of_reply(&restored, &l4, uplink)).ok()??;
            let change = Checksum::unchanged().replace32(ip.src, restored.src);
            tc::update_pseudo_header(ctx, tc::PORTS + checksum_at(&l4), &l4, change).ok()?;
        }
        Err(Skip::Fragment) => {
            FRAGMENTS.get_ptr(lookup::fragment_key(&skb, &restored)?)?;
        }
        Err(_) => return None,
    }
    set_source(&mut skb, L3, &ip, restored.src)
}

/// Sends a translated reply out of the port interface that has its source address. `None` if there
/// is none, or if the reply is leaving there already.
#[inline(always)]
pub fn send_by_port_interface(ctx: &TcContext, uplink: &Uplink) -> Option<i32> {
    if !port_interfaces::exist() {
        return None;
    }
    let [src, dst] = addresses(ctx);
    let interface = port_interfaces::for_reply(src, dst, uplink).filter(|interface| *interface != tc::ifindex(ctx))?;
    Some(tc::veth::redirect_neigh(interface))
}

/// Sends a translated IPv4 reply of the node's own stack out of the interface where its request came
/// in. It keeps the stack's route if the uplink has none, or too low an MTU.
#[inline(always)]
pub fn send_host_reply(ctx: &TcContext, ip: &Ipv4, uplink: &Uplink) -> i32 {
    let current = tc::ifindex(ctx);
    let Some(src) = (Skb { ctx }).get::<4>(L3 + 12).map(Be32::from_bytes) else { return TC_ACT_UNSPEC };
    let client = Ip6::MAPPED.map_ipv4(ip.dst);
    if let Some(interface) = port_interfaces::for_reply(Ip6::MAPPED.map_ipv4(src), client, uplink) {
        return if interface == current { TC_ACT_UNSPEC } else { tc::veth::redirect_neigh(interface) };
    }
    if current == uplink.ifindex
        || !port_interfaces::prefers_uplink(client, uplink)
        || pmtu::is_exceeded(ctx, ip.total_len as u32, uplink.mtu as u32)
        || tc::egress_ifindex(ctx, AF_INET, [ip.dst.raw(), 0, 0, 0], uplink) != uplink.ifindex
    {
        return TC_ACT_UNSPEC;
    }
    // The uplink's program must not translate it again.
    ctx.set_mark(tc::FINISHED);
    tc::veth::redirect_neigh(uplink.ifindex)
}

/// The packet's source and destination. Those of IPv4 are IPv4-mapped, and other protocols have zero.
#[inline(always)]
fn addresses(ctx: &TcContext) -> [Ip6; 2] {
    let skb = Skb { ctx };
    let none = [Ip6::default(); 2];
    match ether_type(&skb) {
        Ok(()) => Ipv4::read(&skb, L3).map_or(none, |ip| [Ip6::MAPPED.map_ipv4(ip.src), Ip6::MAPPED.map_ipv4(ip.dst)]),
        Err(Skip::Ipv6) => Ipv6::read(&skb, L3).map_or(none, |ip| [ip.src, ip.dst]),
        Err(_) => none,
    }
}

#[inline(always)]
fn is_in_vlan(ctx: &TcContext) -> bool {
    // SAFETY: the context is the one the program was called with.
    tc::has_tag(ctx) && unsafe { (&raw const (*ctx.skb.skb).vlan_tci).read_volatile() } & VLAN_ID != 0
}

/// Gives the packet of a layer-3 device an Ethernet header. The kernel removes it when the packet is
/// redirected to such a device.
#[inline(always)]
pub fn add_ethernet(ctx: &TcContext) -> Option<()> {
    // SAFETY: the context is the one the program was called with; every access reloads its
    // pointers.
    if unsafe { bpf_skb_change_head(ctx.skb.skb, ETHERNET as u32, 0) } != 0 {
        return None;
    }
    let mut skb = Skb { ctx };
    set_macs(&mut skb, LAYER_3_MAC, LAYER_3_MAC)?;
    skb.put(ETHERNET - 2, Be16::from_raw(ctx.skb.protocol() as u16).to_bytes())
}
