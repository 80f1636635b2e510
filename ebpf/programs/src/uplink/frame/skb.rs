//! The frame at TC ingress. It may hold many merged segments, its checksum may be incomplete, and
//! the kernel keeps facts beside it that must stay true: its protocol, VLAN and encapsulation.

use super::{Frame, PASS, TRANSMIT};
use crate::{
    shared::{ip::redirect, lookup, maps::TC_PROGRAMS, port_interfaces, telemetry::metrics, wireguard},
    tc::{self, ADJ_ROOM_MAC, Skb, offload, pmtu, veth::redirect_neigh},
};
use abi::{Be16, Ip6, Kind, PROTO_TCP, Reason, Uplink, programs};
use aya_ebpf::{
    bindings::{BPF_F_ADJ_ROOM_FIXED_GSO, TC_ACT_SHOT, TC_ACT_UNSPEC, bpf_fib_lookup as FibLookup},
    helpers::{bpf_csum_update, bpf_fib_lookup, bpf_redirect_peer, bpf_skb_change_proto, bpf_skb_vlan_push},
    programs::TcContext,
};
use core::hint::black_box;
use packet::{Bytes, Checksum, ETHERNET, IPV4, OUTER, TCP, Transport, UDP, ipv6::IPV6, stable_udp_checksum};

/// Enough for the longest headers that are parsed, and for a DNS query.
const HEADERS_MAX: usize = 256;
/// Where a tunnelled IPv4 packet names its protocol. IPv6 is behind a tail call, which pulls more.
const INNER_PROTOCOL: usize = OUTER + ETHERNET + 9;
const ETHER_TYPE_IPV6: Be16 = Be16::new(0x86dd);
/// `BPF_F_ADJ_ROOM_DECAP_L4_UDP`, which only the latest kernels know.
const DECAP_UDP: u64 = 1 << 10;

/// Whether packets may arrive by a bridge, set by the loader.
#[unsafe(no_mangle)]
static HAS_BRIDGE: u32 = 0;

/// The final TC action. A packet with a [`Reason`] is counted, and then passed to the stack or
/// dropped, depending on the reason's kind.
#[inline(always)]
pub fn verdict(ctx: &TcContext, action: Result<u32, Reason>) -> i32 {
    match action {
        Ok(PASS) => pass(ctx),
        Ok(TRANSMIT) => lookup::uplink().map_or(TC_ACT_SHOT, |uplink| tc::send_finished(ctx, uplink.ifindex)),
        Ok(redirected) => redirected as i32,
        Err(reason) => {
            metrics::reason(reason);
            if matches!(reason.kind(), Kind::Passed) { pass(ctx) } else { TC_ACT_SHOT }
        }
    }
}

/// The stack gets decrypted packets by the uplink, so that the same firewall rules apply to them.
#[inline(always)]
fn pass(ctx: &TcContext) -> i32 {
    if SkbFrame::new(ctx).was_decrypted() { tc::wireguard::pass_decrypted(ctx) } else { TC_ACT_UNSPEC }
}

pub struct SkbFrame {
    ctx: TcContext,
}

impl SkbFrame {
    #[inline(always)]
    pub fn new(ctx: &TcContext) -> Self {
        Self { ctx: TcContext::new(ctx.skb.skb) }
    }

    #[inline(always)]
    fn skb(&self) -> Skb<'_> {
        Skb { ctx: &self.ctx }
    }

    /// A merged packet has all its headers in linear memory already.
    #[inline(always)]
    fn pull_headers(&self) {
        if !tc::is_gso(&self.ctx) {
            tc::pull(&self.ctx, HEADERS_MAX);
        }
    }

    /// Removes bytes behind the Ethernet header.
    #[inline(always)]
    fn shrink(&self, len: usize, flags: u64) -> Option<()> {
        self.ctx.adjust_room(-(len as i32), ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO as u64 | flags).ok()
    }

    /// The kernel adds and removes bytes behind the Ethernet header, and XDP in front of it. Copying
    /// that header makes the results equal.
    #[inline(always)]
    fn copy_ethernet(&mut self, from: usize, to: usize) -> Option<()> {
        self.put(to, self.get::<8>(from)?)?;
        self.put(to + 8, self.get::<{ ETHERNET - 8 }>(from + 8)?)
    }
}

impl Bytes for SkbFrame {
    #[inline(always)]
    fn get<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        self.skb().get(offset)
    }

    #[inline(always)]
    fn put<const N: usize>(&mut self, offset: usize, bytes: [u8; N]) -> Option<()> {
        self.skb().put(offset, bytes)
    }

    #[inline(always)]
    fn holds(&self, len: usize) -> bool {
        self.skb().holds(len)
    }
}

impl Frame for SkbFrame {
    type Context = TcContext;

    #[inline(always)]
    fn ctx(&self) -> &TcContext {
        &self.ctx
    }

    #[inline(always)]
    fn opaque(&self) -> Self {
        Self { ctx: TcContext::new(black_box(self.ctx.skb.skb)) }
    }

    #[inline(always)]
    fn try_tail_call(&self, program: u32) {
        self.pull_headers();
        // SAFETY: nothing here needs to be dropped; it returns only when there is no such program.
        unsafe { TC_PROGRAMS.tail_call(&self.ctx, programs::TC_INGRESS_BASE + program) };
    }

    #[inline(always)]
    fn was_decrypted(&self) -> bool {
        wireguard::is_enabled() && tc::ifindex(&self.ctx) == wireguard::device()
    }

    #[inline(always)]
    fn allows_dsr(&self, uplink: &Uplink) -> bool {
        !port_interfaces::exist() || tc::ifindex(&self.ctx) == uplink.ifindex
    }

    #[inline(always)]
    fn exceeds(&self, total_len: u32, mtu: u32) -> bool {
        pmtu::is_exceeded(&self.ctx, total_len, mtu)
    }

    /// Pulling a TCP segment's payload would reallocate its headers.
    #[inline(always)]
    fn pull_inner_headers(&self) {
        tc::pull(&self.ctx, OUTER + tc::HEADERS);
        if self.get::<1>(INNER_PROTOCOL) != Some([PROTO_TCP]) {
            self.pull_headers();
        }
    }

    #[inline(always)]
    fn first<const N: usize>(&mut self) -> Option<&mut [u8; N]> {
        let start = tc::data(&self.ctx);
        // SAFETY: the N bytes lie inside the linear part, which this handle borrows mutably; byte
        // arrays need no alignment.
        (start + N <= tc::data_end(&self.ctx)).then(|| unsafe { &mut *(start as *mut [u8; N]) })
    }

    #[inline(always)]
    fn truncate(&mut self, len: usize) -> Option<()> {
        if self.holds(len + 1) { self.resize(len) } else { Some(()) }
    }

    #[inline(always)]
    fn resize(&mut self, len: usize) -> Option<()> {
        tc::resize(&self.ctx, len).ok()
    }

    #[inline(always)]
    fn push_tunnel(&mut self) -> Option<()> {
        tc::make_room_for_tunnel(&self.ctx).ok()?;
        self.copy_ethernet(0, OUTER)
    }

    #[inline(always)]
    fn pop_tunnel(&mut self) -> Option<()> {
        self.copy_ethernet(OUTER, 0)?;

        // Before Linux 6.3, only this helper tells the kernel that the packet is now IPv6. It also
        // lengthens the IP header.
        let mut len = OUTER;
        if self.get::<2>(ETHERNET - 2)? == ETHER_TYPE_IPV6.to_bytes() {
            // SAFETY: the context is the one the program was called with; every access reloads its
            // pointers.
            if unsafe { bpf_skb_change_proto(self.ctx.skb.skb, ETHER_TYPE_IPV6.raw(), 0) } != 0 {
                return None;
            }
            len += IPV6 - IPV4;
        }
        // The flag matters only for a packet that no wire has segmented since it was encapsulated.
        self.shrink(len, DECAP_UDP).or_else(|| self.shrink(len, 0))
    }

    #[inline(always)]
    fn pop(&mut self, len: usize) -> Option<()> {
        self.discard_received_sum();
        self.shrink(len, 0)
    }

    /// If the quoted packet's checksum is incomplete, the card will still complete it. That must
    /// not change the error.
    #[inline(always)]
    fn make_room_for_error(&mut self, headers: usize, len: usize) -> Option<()> {
        let quote_end = len - headers;
        if self.truncate(quote_end).is_none() {
            // The kernel keeps TCP's checksum field. It lies behind the error, as padding.
            self.truncate(quote_end - UDP + TCP)?;
        } else if offload::is_partial(&self.ctx, quote_end - 2) {
            self.put(quote_end - 2, stable_udp_checksum(&self.get(quote_end - UDP)?).to_bytes())?;
        }
        self.ctx.adjust_room(headers as i32, ADJ_ROOM_MAC, 0).ok()?;
        self.copy_ethernet(0, headers)
    }

    #[inline(always)]
    fn set_tag(&mut self, tag: u32) -> Result<(), Reason> {
        tc::remove_tag(&self.ctx)?;
        // SAFETY: as in `pop_tunnel`.
        if tag != 0 && unsafe { bpf_skb_vlan_push(self.ctx.skb.skb, tc::ETHER_TYPE_VLAN.raw(), tag as u16) } != 0 {
            return Err(Reason::AdjustRoomFailed);
        }
        Ok(())
    }

    #[inline(always)]
    fn repair_checksum(&mut self, proto: u8) -> Result<(), Reason> {
        offload::repair(&self.ctx, &transport(proto))
    }

    #[inline(always)]
    fn repair_checksum_v6(&mut self, transport_at: usize, proto: u8) -> Result<(), Reason> {
        offload::repair_v6(&self.ctx, transport_at, &transport(proto))
    }

    #[inline(always)]
    fn update_received_sum(&mut self, change: Checksum) {
        // SAFETY: the context is the one the program was called with.
        unsafe { bpf_csum_update(self.ctx.skb.skb, change.sum()) };
    }

    /// The kernel discards the sum when a packet's length changes.
    #[inline(always)]
    fn discard_received_sum(&mut self) {
        // SAFETY: the context is the one the program was called with.
        let has_sum = unsafe { bpf_csum_update(self.ctx.skb.skb, 0) } >= 0;
        let len = self.ctx.len() as usize;
        if has_sum && !tc::is_gso(&self.ctx) && self.resize(len + 1).is_some() {
            self.resize(len);
        }
    }

    #[inline(always)]
    fn lookup_route(&self, fib: &mut FibLookup, flags: u32) -> u32 {
        // With a length of zero, the result would depend on this packet's, and could not be cached.
        fib.__bindgen_anon_1.tot_len = 1;
        // SAFETY: both pointers are valid for the call, the size is the structure's.
        unsafe { bpf_fib_lookup(self.ctx.skb.skb.cast(), fib, size_of::<FibLookup>() as i32, flags) as u32 }
    }

    #[inline(always)]
    fn send_back(&mut self) -> Result<u32, Reason> {
        Ok(tc::send_finished(&self.ctx, tc::ifindex(&self.ctx)) as u32)
    }

    #[inline(always)]
    fn send_to_veth(&mut self, ifindex: u32) -> Result<u32, Reason> {
        tc::remove_tag(&self.ctx)?;
        // SAFETY: the helper has no preconditions.
        Ok(unsafe { bpf_redirect_peer(ifindex, 0) } as u32)
    }

    /// With br_netfilter, a bridge has had the packet tracked under its former addresses. Receiving
    /// it again makes the firewall see the new ones.
    #[inline(always)]
    fn send_to_stack(&mut self) -> u32 {
        // SAFETY: the pointer is to a static, which only the loader writes.
        let has_bridge = unsafe { core::ptr::read_volatile(&raw const HAS_BRIDGE) } != 0;
        if has_bridge && !self.was_decrypted() {
            tc::to_ingress(&self.ctx, tc::ifindex(&self.ctx)) as u32
        } else {
            PASS
        }
    }

    #[inline(always)]
    fn send_to_wireguard(&mut self) -> Result<u32, Reason> {
        Ok(redirect(wireguard::device()))
    }

    #[inline(always)]
    fn send_unresolved(&mut self, ifindex: u32) -> Result<u32, Reason> {
        tc::remove_tag(&self.ctx)?;
        Ok(redirect_neigh(ifindex) as u32)
    }

    #[inline(always)]
    fn send_by_port_interface(&mut self, src: Ip6, dst: Ip6, uplink: &Uplink) -> Option<u32> {
        self.send_unresolved(port_interfaces::for_reply(src, dst, uplink)?).ok()
    }
}

/// A header of which only the protocol matters.
#[inline(always)]
fn transport(proto: u8) -> Transport {
    Transport { src_port: Be16::new(0), dst_port: Be16::new(0), proto, flags: 0 }
}
