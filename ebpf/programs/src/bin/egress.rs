//! Enforces one allocation's egress policy: a stateful filter ahead of the data path's program at
//! its veth.
//!
//! ```text
//! outbound ─ part of a known flow? ─ a rule? ─ a DNS grant? ─ no: counted and dropped; a SYN gets a reset
//!                     ▲                 └──────────┴─ yes: the flow is recorded
//! inbound ── recorded, so that the allocation may reply
//! ```
//!
//! Nothing is taken on trust from the packet: a task with raw sockets gets no further than one
//! without.
#![no_std]
#![no_main]

use abi::egress::{ALLOW, CONNECTIONS_MAX, FAMILY_IPV4, FAMILY_IPV6, FLOW_IDLE_S_MAX, FLOWS_MAX, GRANTS_MAX};
use abi::{Be16, Be32, EgressDenial, EgressKey, PROTO_ICMP, PROTO_TCP, PROTO_UDP, Reason, maps as size};
use aya_ebpf::{
    bindings::{BPF_F_NO_PREALLOC, TC_ACT_SHOT, TC_ACT_UNSPEC},
    btf_maps::{Array, HashMap, LpmTrie, LruHashMap, PerCpuArray, lpm_trie::Key},
    helpers::{bpf_ktime_get_coarse_ns, bpf_redirect, bpf_skb_change_tail, bpf_skb_load_bytes},
    macros::{btf_map, classifier},
    programs::TcContext,
};
use core::mem::MaybeUninit;
use packet::ipv6::{self, IPV6, Ipv6};
use packet::{Bytes, IPV4, Ipv4, L3, TCP, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN, Transport};

// These three are the data path's own maps.
#[btf_map(name = "egress_rules")]
static RULES: LpmTrie<EgressKey, u32, { size::EGRESS_RULES_MAX as usize }> = LpmTrie::new();
#[btf_map(name = "egress_denials")]
static DENIALS: LruHashMap<Be32, EgressDenial, { size::EGRESS_DENIALS_MAX as usize }> = LruHashMap::new();
#[btf_map(name = "reasons")]
static REASONS: PerCpuArray<u64, { size::REASONS_MAX as usize }> = PerCpuArray::new();

/// The allocation's own address for each family.
#[btf_map(name = "egress_addrs")]
static ADDRESSES: Array<EgressKey, 2> = Array::new();
/// Destinations that DNS answers have allowed, with the second at which each grant expires.
#[btf_map(name = "egress_grants")]
static GRANTS: HashMap<EgressKey, u32, GRANTS_MAX, { BPF_F_NO_PREALLOC as usize }> = HashMap::new();
/// Established TCP connections. They have a map of their own, so that a flood of other flows cannot
/// evict them.
#[btf_map(name = "egress_conns")]
static CONNECTIONS: LruHashMap<FlowKey, u32, CONNECTIONS_MAX> = LruHashMap::new();
/// All other flows, which expire when they are idle.
#[btf_map(name = "egress_flows")]
static FLOWS: LruHashMap<FlowKey, Flow, FLOWS_MAX> = LruHashMap::new();

const ETHER_TYPE_IPV4: u32 = 0x0800_u16.to_be() as u32;
const ETHER_TYPE_IPV6: u32 = 0x86dd_u16.to_be() as u32;
const ETHER_TYPE_ARP: u32 = 0x0806_u16.to_be() as u32;
const IPV6_HOP_BY_HOP: u8 = 0;
const IPV6_ROUTING: u8 = 43;
const IPV6_FRAGMENT: u8 = 44;
const IPV6_OPTIONS: u8 = 60;
const IPV6_FRAGMENT_LEN: u32 = 8;
const ICMP_LEN: u32 = 8;
const TCP_FLAGS_AT: u32 = 13;

/// A flow as the allocation sees it. The pinned maps outlive the programs, so they need other names
/// if this type or [`Flow`] changes.
#[repr(C)]
#[derive(Clone, Copy)]
struct FlowKey {
    peer: [Be32; 4],
    /// The allocation's port in the upper half and the peer's in the lower, or a fragmented
    /// datagram's id.
    ports: u32,
    /// Address family and protocol, and [`KIND_FRAGMENTS`].
    kind: u32,
}

#[repr(C)]
#[derive(Clone, Copy)]
struct Flow {
    /// The time of the last packet, in seconds.
    seen_s: u32,
    /// [`RECEIVED`], [`SENT`] or [`CLOSING`].
    state: u32,
}

/// The entry stands for the later fragments of a datagram, which have no ports.
const KIND_FRAGMENTS: u32 = 1 << 16;

/// Only the peer has sent something.
const RECEIVED: u32 = 0;
/// The allocation has sent something. The next segment from the peer establishes a TCP connection.
const SENT: u32 = 1;
/// The allocation has ended its direction of a TCP connection.
const CLOSING: u32 = 2;

/// Filters the packets that the allocation sends.
#[classifier]
pub fn egress_outbound(ctx: TcContext) -> i32 {
    match try_egress_outbound(&ctx) {
        Some(()) => TC_ACT_UNSPEC,
        None => deny(&ctx),
    }
}

/// Records the flows that the allocation receives. It drops nothing.
#[classifier]
pub fn egress_inbound(ctx: TcContext) -> i32 {
    let _ = try_egress_inbound(&ctx);
    TC_ACT_UNSPEC
}

/// Returns `None` if the packet is denied.
#[inline(always)]
fn try_egress_outbound(ctx: &TcContext) -> Option<()> {
    let packet = Packet::parse(ctx, family(ctx)?, L3 as u32)?;
    let own = ADDRESSES.get(packet.family)?;
    // A packet to itself from a forged address would come back as an inbound flow from there.
    if !is_same(&packet.src, &own.addr) {
        return None;
    }
    // A later fragment may pass if the first fragment of its datagram did.
    if packet.is_later_fragment() {
        return live_flow(&packet.fragments_key()).map(drop);
    }
    if !is_error_about_flow(ctx, &packet) {
        admit(&packet, own.source)?;
    }
    // This is a first fragment, so let the later ones follow.
    if packet.fragment != 0 {
        record(&packet.fragments_key(), SENT);
    }
    Some(())
}

/// Allows a packet of a known flow, or of a new one that the policy lists. Returns `None` if the
/// packet is denied.
#[inline(always)]
fn admit(packet: &Packet, source: Be32) -> Option<()> {
    let key = packet.outbound_key();
    let is_ending = packet.flags & (TCP_FIN | TCP_RST) as u32 != 0;
    // A new connection is judged even if an earlier one had the same ports.
    if !packet.is_opening() {
        if packet.is(PROTO_TCP) && CONNECTIONS.get_ptr(key).is_some() {
            if is_ending {
                // The connection's last segments pass as a flow, which expires.
                record(&key, CLOSING);
                let _ = CONNECTIONS.remove(key);
            }
            return Some(());
        }
        if let Some(flow) = live_flow(&key) {
            *flow = Flow { seen_s: now_s(), state: if is_ending { CLOSING } else { flow.state.max(SENT) } };
            return Some(());
        }
    }

    // The flow is new, so the policy decides.
    let port = Be16::new(packet.ports as u16);
    let rule = EgressKey { source, port, family: packet.family as u16, addr: packet.dst };
    if is_listed(rule) || is_listed(rule.any_port()) {
        record(&key, if is_ending { CLOSING } else { SENT });
        return Some(());
    }
    // A late segment of a connection that has expired is nothing that the task wants to reach.
    if packet.is_opening() || packet.is(PROTO_UDP) {
        let _ = DENIALS.insert(source, EgressDenial { to: rule, at_s: now_s(), pad: 0 }, 0);
    }
    None
}

/// Whether a rule or an unexpired DNS grant allows the destination.
#[inline(always)]
fn is_listed(key: EgressKey) -> bool {
    // SAFETY: the value is one word, and is compared at once.
    let is_granted = || unsafe { GRANTS.get(key) }.is_some_and(|expiry_s| *expiry_s > now_s());
    RULES.get(&Key::new(EgressKey::BITS, key)) == Some(&ALLOW) || is_granted()
}

/// Whether this is an ICMP error to the sender of an inbound packet, such as "port unreachable".
#[inline(always)]
fn is_error_about_flow(ctx: &TcContext, packet: &Packet) -> bool {
    let is_error = match packet.icmp_type() {
        // Destination unreachable, time exceeded and parameter problem (RFC 792).
        Some(kind) if packet.family == FAMILY_IPV4 as u32 => matches!(kind, 3 | 11 | 12),
        // All ICMPv6 errors have a type below 128 (RFC 4443, section 2.1).
        Some(kind) => kind < 128,
        None => false,
    };
    is_error
        && Packet::parse(ctx, packet.family, packet.transport_at + ICMP_LEN)
            .is_some_and(|quoted| is_same(&quoted.src, &packet.dst) && live_flow(&quoted.inbound_key()).is_some())
}

/// Records an inbound packet. The result only serves to return early.
#[inline(always)]
fn try_egress_inbound(ctx: &TcContext) -> Option<()> {
    let packet = Packet::parse(ctx, family(ctx)?, L3 as u32).filter(|packet| !packet.is_later_fragment())?;
    // Of ICMP, only an echo request may be answered.
    let echo_request = if packet.family == FAMILY_IPV4 as u32 { 8 } else { 128 };
    if packet.icmp_type().is_some_and(|kind| kind != echo_request) {
        return None;
    }
    let key = packet.inbound_key();
    if packet.flags & TCP_RST as u32 != 0 {
        // The connection becomes a flow that expires: if the allocation ignores the reset, it may
        // go on sending.
        return CONNECTIONS.remove(key).ok().map(|()| record(&key, SENT));
    }
    let is_continued = packet.is(PROTO_TCP) && !packet.is_opening();
    if is_continued && CONNECTIONS.get_ptr(key).is_some() {
        return None;
    }
    match live_flow(&key).filter(|_| !packet.is_opening()) {
        // Both ends have sent something, so the TCP connection is established.
        Some(flow) if is_continued && flow.state == SENT => {
            CONNECTIONS.insert(key, 0, 0).ok()?;
            let _ = FLOWS.remove(key);
        }
        Some(flow) => flow.seen_s = now_s(),
        None => record(&key, RECEIVED),
    }
    Some(())
}

/// The flow with this key, unless it has been idle for too long.
#[inline(always)]
fn live_flow(key: &FlowKey) -> Option<&'static mut Flow> {
    // SAFETY: the map's memory stays valid. Other CPUs write whole words, and any of their values
    // is a recent one.
    let flow = unsafe { &mut *FLOWS.get_ptr_mut(key)? };
    (now_s() <= flow.seen_s.wrapping_add(FLOW_IDLE_S_MAX)).then_some(flow)
}

/// Inserts or replaces a flow.
#[inline(always)]
fn record(key: &FlowKey, state: u32) {
    let _ = FLOWS.insert(key, Flow { seen_s: now_s(), state }, 0);
}

/// Counts a denied packet, and drops it or answers it with a reset.
#[inline(always)]
fn deny(ctx: &TcContext) -> i32 {
    if !is_link_maintenance(ctx)
        && let Some(count) = REASONS.get_ptr_mut(Reason::EgressDenied as u32)
    {
        // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
        unsafe { *count += 1 };
    }
    reset(ctx).unwrap_or(TC_ACT_SHOT)
}

/// Whether the allocation's kernel has sent the packet by itself: ARP, or IPv6 multicast on the
/// link. The allocation's neighbours are static, so such packets are dropped without being counted.
#[inline(always)]
fn is_link_maintenance(ctx: &TcContext) -> bool {
    match ctx.skb.protocol() {
        // The destination address is at offset 24, and link-local multicast begins with ff02.
        ETHER_TYPE_IPV6 => words::<1>(ctx, L3 as u32 + 24).is_some_and(|[first]| first.get() >> 16 == 0xff02),
        other => other == ETHER_TYPE_ARP,
    }
}

/// Turns a SYN into its reset, so that the program fails at once instead of after a timeout. If the
/// SYN's checksum was left to the interface, the receiving kernel does not check the reset's
/// either.
#[inline(always)]
fn reset(ctx: &TcContext) -> Option<i32> {
    let mut frame = Frame(ctx);
    let len = if family(ctx)? == FAMILY_IPV4 as u32 {
        ctx.pull_data((L3 + IPV4 + TCP) as u32).ok()?;
        let ip = Ipv4::parse(&frame, L3).ok()?;
        let segment = Transport::parse(&frame, L3, &ip).ok().filter(is_plain_syn)?;
        packet::reset(&mut frame, L3, &ip, &segment).map(|()| packet::RESET_LEN)?
    } else {
        ctx.pull_data((L3 + IPV6 + TCP) as u32).ok()?;
        let ip = Ipv6::parse(&frame, L3).ok()?;
        let segment = Transport::read(&frame, L3 + IPV6, TCP, ip.proto).ok().filter(is_plain_syn)?;
        ipv6::reset(&mut frame, L3, &ip, &segment).map(|()| ipv6::RESET_LEN)?
    };
    packet::swap_macs(&mut frame)?;
    // SAFETY: the context is the one the program was called with.
    unsafe {
        let is_trimmed = bpf_skb_change_tail(ctx.skb.skb, len as u32, 0) == 0;
        is_trimmed.then(|| bpf_redirect((&raw const (*ctx.skb.skb).ifindex).read_volatile(), 0) as i32)
    }
}

#[inline(always)]
fn is_plain_syn(segment: &Transport) -> bool {
    segment.flags & (TCP_SYN | TCP_ACK | TCP_RST) == TCP_SYN
}

/// What the filter reads of a packet. An IPv4 address is in the first word.
struct Packet {
    src: [Be32; 4],
    dst: [Be32; 4],
    family: u32,
    proto: u32,
    /// Zero for a whole datagram, 1 for its first fragment, more for the later ones.
    fragment: u32,
    id: u32,
    transport_at: u32,
    /// The first word of the transport's header.
    head: u32,
    /// The source port in the upper half. Zero for protocols other than TCP and UDP.
    ports: u32,
    /// The TCP flags, or zero.
    flags: u32,
}

impl Packet {
    /// Reads the packet whose IP header is at `at`. Returns `None` for packets with IP options or
    /// with extension headers other than a fragment's, because those can name further destinations.
    #[inline(always)]
    fn parse(ctx: &TcContext, family: u32, at: u32) -> Option<Self> {
        let mut packet = if family == FAMILY_IPV4 as u32 { Self::ipv4(ctx, at)? } else { Self::ipv6(ctx, at)? };
        let has_ports = packet.is(PROTO_TCP) || packet.is(PROTO_UDP);
        if !packet.is_later_fragment() && (has_ports || packet.is_icmp()) {
            packet.head = words::<1>(ctx, packet.transport_at)?[0].get();
            packet.ports = if has_ports { packet.head } else { 0 };
            if packet.is(PROTO_TCP) {
                // An ICMP error may quote less.
                packet.flags = ctx.load::<u8>((packet.transport_at + TCP_FLAGS_AT) as usize).unwrap_or(0) as u32;
            }
        }
        Some(packet)
    }

    #[inline(always)]
    fn ipv4(ctx: &TcContext, at: u32) -> Option<Self> {
        let ip: [Be32; IPV4 / 4] = words(ctx, at)?;
        let zero = Be32::new(0);
        // 0x45 is version 4 with a header of five words, which has no options.
        (ip[0].get() >> 24 == 0x45).then(|| Self {
            src: [ip[3], zero, zero, zero],
            dst: [ip[4], zero, zero, zero],
            family: FAMILY_IPV4 as u32,
            proto: ip[2].get() >> 16 & 0xff,
            // The fragment's offset, followed by the "more fragments" bit.
            fragment: (ip[1].get() & 0x1fff) << 1 | ip[1].get() >> 13 & 1,
            id: ip[1].get() >> 16,
            transport_at: at + IPV4 as u32,
            head: 0,
            ports: 0,
            flags: 0,
        })
    }

    #[inline(always)]
    fn ipv6(ctx: &TcContext, at: u32) -> Option<Self> {
        let ip: [Be32; IPV6 / 4] = words(ctx, at)?;
        let mut packet = Self {
            src: [ip[2], ip[3], ip[4], ip[5]],
            dst: [ip[6], ip[7], ip[8], ip[9]],
            family: FAMILY_IPV6 as u32,
            proto: ip[1].get() >> 8 & 0xff,
            fragment: 0,
            id: 0,
            transport_at: at + IPV6 as u32,
            head: 0,
            ports: 0,
            flags: 0,
        };
        if packet.is(IPV6_FRAGMENT) {
            let [first, id] = words(ctx, packet.transport_at)?;
            packet.proto = first.get() >> 24;
            // The fragment's offset and the "more fragments" bit, without the two reserved bits
            // between them.
            packet.fragment = first.get() & 0xfff9;
            packet.id = id.get();
            packet.transport_at += IPV6_FRAGMENT_LEN;
        }
        let is_extended = matches!(packet.proto as u8, IPV6_HOP_BY_HOP | IPV6_ROUTING | IPV6_FRAGMENT | IPV6_OPTIONS);
        (!is_extended).then_some(packet)
    }

    #[inline(always)]
    fn is(&self, proto: u8) -> bool {
        self.proto == proto as u32
    }

    #[inline(always)]
    fn is_icmp(&self) -> bool {
        self.is(if self.family == FAMILY_IPV4 as u32 { PROTO_ICMP } else { Ipv6::PROTO_ICMP })
    }

    #[inline(always)]
    fn icmp_type(&self) -> Option<u32> {
        self.is_icmp().then_some(self.head >> 24)
    }

    #[inline(always)]
    fn is_later_fragment(&self) -> bool {
        self.fragment > 1
    }

    /// Whether the packet is a SYN without ACK.
    #[inline(always)]
    fn is_opening(&self) -> bool {
        self.flags & (TCP_SYN | TCP_ACK) as u32 == TCP_SYN as u32
    }

    /// The key of the flow, for a packet that the allocation sends.
    #[inline(always)]
    fn outbound_key(&self) -> FlowKey {
        FlowKey { peer: self.dst, ports: self.ports, kind: self.family << 8 | self.proto }
    }

    /// The key of the flow, for a packet that the allocation receives.
    #[inline(always)]
    fn inbound_key(&self) -> FlowKey {
        FlowKey { peer: self.src, ports: self.ports.rotate_left(16), ..self.outbound_key() }
    }

    /// The key that all fragments of an outbound datagram share.
    #[inline(always)]
    fn fragments_key(&self) -> FlowKey {
        FlowKey { peer: self.dst, ports: self.id, kind: self.outbound_key().kind | KIND_FRAGMENTS }
    }
}

/// The packet's address family, or `None` for anything but IP. The kernel has taken a VLAN tag off
/// by now, and the data path drops such frames.
#[inline(always)]
fn family(ctx: &TcContext) -> Option<u32> {
    match ctx.skb.protocol() {
        ETHER_TYPE_IPV4 => Some(FAMILY_IPV4 as u32),
        ETHER_TYPE_IPV6 => Some(FAMILY_IPV6 as u32),
        _ => None,
    }
}

/// Compares two addresses word by word. Comparing the arrays would call `memcmp`.
#[inline(always)]
fn is_same(a: &[Be32; 4], b: &[Be32; 4]) -> bool {
    let differs = |index: usize| a[index].raw() ^ b[index].raw();
    differs(0) | differs(1) | differs(2) | differs(3) == 0
}

/// Copies `N` words of the packet. Each is read back on its own, because the compiler would merge
/// neighbours into misaligned reads of the stack, which the verifier rejects.
#[inline(always)]
fn words<const N: usize>(ctx: &TcContext, at: u32) -> Option<[Be32; N]> {
    let mut buffer = MaybeUninit::<[Be32; N]>::uninit();
    // SAFETY: the context is the one the program was called with, and the length is that of the
    // buffer.
    let result = unsafe { bpf_skb_load_bytes(ctx.skb.skb.cast(), at, buffer.as_mut_ptr().cast(), 4 * N as u32) };
    // SAFETY: the helper has filled the buffer, and the index is within it.
    let word = |index| unsafe { buffer.as_ptr().cast::<Be32>().add(index).read_volatile() };
    (result == 0).then(|| core::array::from_fn(word))
}

/// The packet, as far as it is in linear memory.
struct Frame<'a>(&'a TcContext);

impl Bytes for Frame<'_> {
    #[inline(always)]
    fn get<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        let start = self.0.data() + offset;
        // SAFETY: the N bytes lie inside the linear part; byte arrays need no alignment.
        (start + N <= self.0.data_end()).then(|| unsafe { *(start as *const [u8; N]) })
    }

    #[inline(always)]
    fn put<const N: usize>(&mut self, offset: usize, bytes: [u8; N]) -> Option<()> {
        let start = self.0.data() + offset;
        // SAFETY: as in `get`; the kernel unclones the packet for a program that writes to it.
        (start + N <= self.0.data_end()).then(|| unsafe { *(start as *mut [u8; N]) = bytes })
    }

    #[inline(always)]
    fn holds(&self, len: usize) -> bool {
        self.0.len() as usize >= len
    }
}

#[inline(always)]
fn now_s() -> u32 {
    // SAFETY: the helper has no preconditions.
    (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32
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
