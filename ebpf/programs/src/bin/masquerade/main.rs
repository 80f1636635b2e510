//! Masquerades allocations' traffic at the uplink, so that the kernel need not track connections.
//!
//! ```text
//! allocation ─> routing, firewall (sets the mark) ─> masquerade_out ─> uplink
//! allocation <─ routing, firewall (wants the mark) <─ masquerade_in <─ uplink
//! ```
//!
//! The programs only translate. The kernel still routes, filters, fragments and reports errors.
//!
//! Allocations share the node's range of ports. A new flow avoids the ports of the node's sockets.
//! If a socket later takes a port that a flow to the same peer has, the socket's packets are
//! **displaced** to another port, as connection tracking would do it.
#![no_std]
#![no_main]
#![feature(core_intrinsics)]
#![expect(internal_features, reason = "compare-and-exchange is only available as an intrinsic")]

mod header;
mod table;

use abi::masquerade::{Address, FREE, MARK, Settings};
use abi::{PROTO_TCP, PROTO_UDP, barrier_memory};
use aya_ebpf::{
    bindings::{TC_ACT_SHOT, TC_ACT_UNSPEC},
    btf_maps::{Array, LruHashMap, PerCpuArray},
    macros::{btf_map, classifier},
    programs::TcContext,
};
use header::{End, Header, Kind, is_same};
use packet::{GENEVE_PORT, IPV4, L3, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN};
use table::Search;

#[btf_map(name = "masq_settings")]
static SETTINGS: Array<Settings, 1> = Array::new();
/// Where the later fragments of an inbound datagram go.
#[btf_map(name = "masq_fragments")]
static FRAGMENTS: LruHashMap<Datagram, Address, 4096> = LruHashMap::new();
/// Counts the packets that found no port.
#[btf_map(name = "masq_exhausted")]
static EXHAUSTED: PerCpuArray<u64, 1> = PerCpuArray::new();
/// The verifier knows nothing about values in a map, so it need not tell apart the paths that
/// have led to them.
#[btf_map(name = "masq_scratch")]
static SCRATCH: PerCpuArray<Scratch, 1> = PerCpuArray::new();

#[repr(C)]
struct Datagram {
    remote: Address,
    id: u32,
    proto: u32,
}

#[repr(C)]
struct Scratch {
    packet: Header,
    /// For the packet's flow. That of an ICMP error is the flow of the packet that it quotes.
    search: Search,
    /// The address that the packet gets.
    address: Address,
    datagram: Datagram,
}

/// Translates what allocations send. The node's own packets are never dropped.
#[classifier]
pub fn masquerade_out(ctx: TcContext) -> i32 {
    // SAFETY: the context is the one the program was called with.
    let is_marked = unsafe { (&raw const (*ctx.skb.skb).mark).read_volatile() } == MARK;
    if is_marked {
        ctx.set_mark(0);
        let Some(settings) = SETTINGS.get(0) else { return TC_ACT_SHOT };
        let Some(scratch) = read_packet(&ctx, settings, End::Source) else { return TC_ACT_SHOT };
        // A firewall's new NAT rule may have translated it already. A second translation would
        // change the port of an open connection.
        if !is_same(&scratch.packet.local, &scratch.address) {
            return masquerade(&ctx, settings, scratch).map_or(TC_ACT_SHOT, |()| TC_ACT_UNSPEC);
        }
    }
    let _ = displace(&ctx);
    TC_ACT_UNSPEC
}

/// Translates replies back. It drops nothing.
#[classifier]
pub fn masquerade_in(ctx: TcContext) -> i32 {
    let _ = restore(&ctx);
    TC_ACT_UNSPEC
}

/// Gives an allocation's packet the node's address. Returns `None` if it must be dropped.
#[inline(always)]
fn masquerade(ctx: &TcContext, settings: &Settings, scratch: &mut Scratch) -> Option<()> {
    if is_same(&scratch.address, &[0; 4]) {
        return None;
    }
    if scratch.packet.kind == Kind::LaterFragment {
        return scratch.packet.set_address(ctx, &scratch.address);
    }
    read_flow(ctx, settings, scratch, End::Destination)?;
    // An allocation may report errors only about its own flows.
    if !is_same(&scratch.search.flow.local, &scratch.packet.local) {
        return None;
    }

    scratch.search.candidates = u32::MAX;
    if !scratch.search.find(settings) {
        // A connection that has expired, or began under connection tracking, is picked up again.
        let flags = scratch.packet.flags;
        let can_open = flags & (TCP_FIN | TCP_RST) == 0 && flags & (TCP_SYN | TCP_ACK) != TCP_SYN | TCP_ACK;
        if scratch.packet.kind == Kind::Error || !can_open {
            return None;
        }
        open(ctx, settings, scratch)?;
    }
    send(ctx, scratch)
}

/// Gives one of the node's own packets another port, if an allocation's flow has its port.
#[inline(always)]
fn displace(ctx: &TcContext) -> Option<()> {
    let settings = SETTINGS.get(0)?;
    if plain_ports(ctx).is_some_and(|[from, to]| !table::is_in_range(settings, from) || to == GENEVE_PORT.get() as u32)
    {
        return None;
    }
    let scratch = read_packet(ctx, settings, End::Source)?;
    if !is_same(&scratch.packet.local, &scratch.address) {
        return None;
    }
    read_flow(ctx, settings, scratch, End::Destination)?;
    let search = &mut scratch.search;
    let home = search.slot()?;
    let is_error = scratch.packet.kind == Kind::Error;
    let has_socket = scratch.packet.kind == Kind::Ports;
    if has_socket && home.displaced == 0 && !search.has_same_peer(home) {
        return None;
    }

    // The node's errors may be about replies that it failed to forward to an allocation.
    search.candidates = if is_error { u32::MAX } else { home.displaced | 1 };
    if !search.find(settings) {
        // Flows without a socket to look up always get a slot, so that no allocation takes it.
        let is_needed = if has_socket { search.has_same_peer(home) } else { search.may_keep_port(settings) };
        if is_error || !is_needed {
            return None;
        }
        // SAFETY: the context is the one the program was called with.
        let is_forwarded = unsafe { (&raw const (*ctx.skb.skb).ingress_ifindex).read_volatile() } != 0;
        if is_forwarded && !scratch.packet.is_syn() {
            // Connection tracking has taken the flow over, with the same port, and needs its replies.
            if search.has_same_peer(home) {
                home.seen_s = FREE;
            }
            return None;
        }
        open(ctx, settings, scratch)?;
        home.displaced |= 1 << (scratch.search.candidate % u32::BITS);
    }
    send(ctx, scratch)
}

#[inline(always)]
fn open(ctx: &TcContext, settings: &Settings, scratch: &mut Scratch) -> Option<()> {
    if scratch.search.claim(ctx, settings, &scratch.address) {
        return Some(());
    }
    // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
    unsafe { *EXHAUSTED.get_ptr_mut(0)? += 1 };
    None
}

/// Records and translates an outbound packet whose slot is found.
#[inline(always)]
fn send(ctx: &TcContext, scratch: &mut Scratch) -> Option<()> {
    barrier_memory();
    let slot = scratch.search.slot()?;
    if scratch.packet.is_syn() && !slot.is_established() {
        slot.sent = 0;
        slot.received = 0;
    }
    if scratch.packet.kind != Kind::Error {
        table::record(&mut slot.sent, scratch.packet.flags);
        scratch.search.refresh(slot);
    }
    rewrite(ctx, scratch)
}

/// Gives a reply the address and port of its flow's sender.
#[inline(always)]
fn restore(ctx: &TcContext) -> Option<()> {
    let settings = SETTINGS.get(0)?;
    if plain_ports(ctx).is_some_and(|[_, to]| !table::is_in_range(settings, to)) {
        return None;
    }
    let scratch = read_packet(ctx, settings, End::Destination)?;
    if !is_same(&scratch.packet.local, &scratch.address) {
        return None;
    }
    if scratch.packet.is_fragment {
        let Header { remote, id, proto, .. } = scratch.packet;
        scratch.datagram = Datagram { remote, id, proto: proto as u32 };
        if scratch.packet.kind == Kind::LaterFragment {
            // SAFETY: the value is copied at once.
            scratch.address = *unsafe { FRAGMENTS.get(&scratch.datagram) }?;
            ctx.set_mark(MARK);
            return scratch.packet.set_address(ctx, &scratch.address);
        }
        // An earlier datagram may have had the same id.
        let _ = FRAGMENTS.remove(&scratch.datagram);
    }

    read_flow(ctx, settings, scratch, End::Source)?;
    let search = &mut scratch.search;
    let slot = search.slot()?;
    if !is_same(&search.flow.local, &scratch.address) || !search.has_same_peer(slot) {
        return None;
    }
    if scratch.packet.kind != Kind::Error {
        table::record(&mut slot.received, scratch.packet.flags);
        search.refresh(slot);
    }
    scratch.address = slot.inside;
    search.port = slot.inside_port as u32;
    if scratch.packet.is_fragment {
        let _ = FRAGMENTS.insert(&scratch.datagram, scratch.address, 0);
    }
    ctx.set_mark(MARK);
    rewrite(ctx, scratch)
}

/// Reads the packet's headers, and sets [`Scratch::address`] to the node's.
#[inline(always)]
fn read_packet(ctx: &TcContext, settings: &Settings, local: End) -> Option<&'static mut Scratch> {
    // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
    let scratch = unsafe { &mut *SCRATCH.get_ptr_mut(0)? };
    scratch.packet.read(ctx, L3 as u32, local)?;
    scratch.address = if header::is_ipv4(ctx) { settings.addresses[0] } else { settings.addresses[1] };
    barrier_memory();
    Some(scratch)
}

/// Begins the search for the packet's flow. Returns `None` if it cannot have one.
#[inline(always)]
fn read_flow(ctx: &TcContext, settings: &Settings, scratch: &mut Scratch, local_in_quote: End) -> Option<()> {
    if scratch.packet.kind == Kind::Error {
        scratch.search.flow.read(ctx, scratch.packet.quote_at(), local_in_quote)?;
    } else {
        scratch.search.flow = scratch.packet;
    }
    scratch.search.begin(settings);
    barrier_memory();
    matches!(scratch.search.flow.kind, Kind::Ports | Kind::Echo | Kind::Fixed).then_some(())
}

#[inline(always)]
fn rewrite(ctx: &TcContext, scratch: &Scratch) -> Option<()> {
    barrier_memory();
    let Scratch { packet, search, address, .. } = scratch;
    if packet.kind == Kind::Error {
        search.flow.set_quoted_address(ctx, address, packet)?;
    }
    if search.port != search.flow.local_port {
        search.flow.set_port(ctx, search.port as u16, packet)?;
    }
    packet.set_address(ctx, address)
}

/// The source and destination port of a whole IPv4 packet without options. They rule out most of
/// the uplink's traffic without a call of a helper.
#[inline(always)]
fn plain_ports(ctx: &TcContext) -> Option<[u32; 2]> {
    let start = ctx.data() + L3;
    if !header::is_ipv4(ctx) || start + IPV4 + 4 > ctx.data_end() {
        return None;
    }
    // SAFETY: these bytes lie inside the linear part; byte arrays need no alignment.
    let ip = unsafe { &*(start as *const [u8; IPV4 + 4]) };
    let word = |at: usize| u16::from_be_bytes([ip[at], ip[at + 1]]) as u32;
    let is_plain = ip[0] == 0x45 && word(6) & 0x3fff == 0 && (ip[9] == PROTO_TCP || ip[9] == PROTO_UDP);
    is_plain.then(|| [word(IPV4), word(IPV4 + 2)])
}

/// The kernel allows GPL-only helpers only to programs with a compatible license.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";

/// Nothing here panics, but the linker requires a handler.
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
