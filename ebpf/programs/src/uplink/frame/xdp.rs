//! The frame under XDP: plain bytes as they were on the wire, with complete checksums.

use super::{Frame, vlan};
use crate::shared::{ip::redirect, maps::PROGRAMS, telemetry::metrics, wireguard};
use abi::{Kind, Reason};
use aya_ebpf::{
    bindings::{
        bpf_fib_lookup as FibLookup,
        xdp_action::{XDP_DROP, XDP_PASS},
    },
    helpers::{bpf_fib_lookup, bpf_xdp_adjust_head, bpf_xdp_adjust_tail, bpf_xdp_get_buff_len},
    programs::XdpContext,
};
use core::hint::black_box;
use packet::{Bytes, OUTER};

/// The final XDP action. A packet with a [`Reason`] is counted, and then passed to the stack or
/// dropped, depending on the reason's kind.
#[inline(always)]
pub fn verdict(action: Result<u32, Reason>) -> u32 {
    match action {
        Ok(action) => action,
        Err(reason) => {
            metrics::reason(reason);
            if matches!(reason.kind(), Kind::Passed) { XDP_PASS } else { XDP_DROP }
        }
    }
}

/// Whether frames may span several buffers, as jumbo frames do. The loader sets it to zero on
/// kernels without such frames, so that their verifier removes the calls of helpers that they lack.
#[unsafe(no_mangle)]
static HAS_MULTI_BUFFER: u32 = 1;

#[inline(always)]
fn has_multi_buffer() -> bool {
    // SAFETY: the pointer is to a static, which only the loader writes.
    unsafe { core::ptr::read_volatile(&raw const HAS_MULTI_BUFFER) != 0 }
}

/// The frame under XDP, as the parsers and rewrites of `packet` access it.
///
/// It keeps no pointer into the frame. Helpers that resize a frame invalidate all such pointers, so
/// each access loads them from the context and checks its own bounds.
pub struct XdpFrame {
    ctx: XdpContext,
}

impl XdpFrame {
    #[inline(always)]
    pub fn new(ctx: &XdpContext) -> Self {
        Self { ctx: XdpContext::new(ctx.ctx) }
    }

    /// Moves the frame's start by `delta` bytes. A negative number makes room in front, and a
    /// positive one removes headers.
    #[inline(always)]
    pub fn adjust_head(&mut self, delta: i32) -> Option<()> {
        // SAFETY: the context is the one the program was called with; every access reloads its
        // pointers.
        (unsafe { bpf_xdp_adjust_head(self.ctx.ctx, delta) } == 0).then_some(())
    }

    /// Length of the frame's first buffer.
    #[inline(always)]
    fn linear_len(&self) -> usize {
        self.ctx.data_end() - self.ctx.data()
    }

    /// Length of the whole frame, in all of its buffers.
    #[inline(always)]
    fn len(&self) -> usize {
        // SAFETY: as in `adjust_head`.
        if has_multi_buffer() { unsafe { bpf_xdp_get_buff_len(self.ctx.ctx) as usize } } else { self.linear_len() }
    }

    /// A pointer to `N` bytes at this offset. The comparison is the bounds check that the verifier
    /// requires.
    #[inline(always)]
    fn at<const N: usize>(&self, offset: usize) -> Option<*mut [u8; N]> {
        let start = self.ctx.data() + offset;
        (start + N <= self.ctx.data_end()).then_some(start as *mut [u8; N])
    }
}

impl Bytes for XdpFrame {
    #[inline(always)]
    fn get<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        // SAFETY: the N bytes lie inside the frame, checked just above; byte arrays need no
        // alignment.
        self.at::<N>(offset).map(|p| unsafe { *p })
    }

    #[inline(always)]
    fn put<const N: usize>(&mut self, offset: usize, bytes: [u8; N]) -> Option<()> {
        // SAFETY: as in `get`; XDP owns the frame while the program runs.
        self.at::<N>(offset).map(|p| unsafe { *p = bytes })
    }

    /// One bounds check for both the read and the write.
    #[inline(always)]
    fn change<const N: usize>(&mut self, offset: usize, change: impl FnOnce([u8; N]) -> [u8; N]) -> Option<()> {
        // SAFETY: as in `put`.
        self.at::<N>(offset).map(|p| unsafe { *p = change(*p) })
    }

    #[inline(always)]
    fn holds(&self, len: usize) -> bool {
        self.linear_len() >= len || has_multi_buffer() && self.len() >= len
    }
}

impl Frame for XdpFrame {
    type Context = XdpContext;

    #[inline(always)]
    fn ctx(&self) -> &XdpContext {
        &self.ctx
    }

    #[inline(always)]
    fn opaque(&self) -> Self {
        Self { ctx: XdpContext::new(black_box(self.ctx.ctx)) }
    }

    #[inline(always)]
    fn try_tail_call(&self, program: u32) {
        // SAFETY: nothing here needs to be dropped; it returns only when there is no such program.
        unsafe { PROGRAMS.tail_call(&self.ctx, program) };
    }

    #[inline(always)]
    fn was_decrypted(&self) -> bool {
        // SAFETY: the context is the one the program was called with.
        unsafe { (&raw const (*self.ctx.ctx).ingress_ifindex).read_volatile() == wireguard::xdp_end() }
    }

    #[inline(always)]
    fn exceeds(&self, total_len: u32, mtu: u32) -> bool {
        total_len > mtu
    }

    #[inline(always)]
    fn truncate(&mut self, len: usize) -> Option<()> {
        let excess = self.len() as i32 - len as i32;
        // SAFETY: as in `adjust_head`.
        (excess <= 0 || unsafe { bpf_xdp_adjust_tail(self.ctx.ctx, -excess) } == 0).then_some(())
    }

    #[inline(always)]
    fn resize(&mut self, len: usize) -> Option<()> {
        // SAFETY: as in `adjust_head`.
        (unsafe { bpf_xdp_adjust_tail(self.ctx.ctx, len as i32 - self.len() as i32) } == 0).then_some(())
    }

    #[inline(always)]
    fn first<const N: usize>(&mut self) -> Option<&mut [u8; N]> {
        // SAFETY: the N bytes lie inside the frame, which the program owns and this handle borrows
        // mutably; byte arrays need no alignment.
        self.at::<N>(0).map(|p| unsafe { &mut *p })
    }

    #[inline(always)]
    fn push_tunnel(&mut self) -> Option<()> {
        self.adjust_head(-(OUTER as i32))
    }

    #[inline(always)]
    fn pop_tunnel(&mut self) -> Option<()> {
        self.pop(OUTER)
    }

    #[inline(always)]
    fn pop(&mut self, len: usize) -> Option<()> {
        self.adjust_head(len as i32)
    }

    #[inline(always)]
    fn make_room_for_error(&mut self, headers: usize, len: usize) -> Option<()> {
        self.adjust_head(-(headers as i32))?;
        self.truncate(len)
    }

    #[inline(always)]
    fn set_tag(&mut self, tag: u32) -> Result<(), Reason> {
        if tag == 0 { Ok(()) } else { vlan::push_tag(self, tag) }
    }

    #[inline(always)]
    fn lookup_route(&self, fib: &mut FibLookup, flags: u32) -> u32 {
        // SAFETY: both pointers are valid for the call, the size is the structure's.
        unsafe { bpf_fib_lookup(self.ctx.ctx.cast(), fib, size_of::<FibLookup>() as i32, flags) as u32 }
    }

    #[inline(always)]
    fn send_back(&mut self) -> Result<u32, Reason> {
        vlan::transmit(self)
    }

    #[inline(always)]
    fn send_to_veth(&mut self, ifindex: u32) -> Result<u32, Reason> {
        Ok(redirect(ifindex))
    }

    #[inline(always)]
    fn send_to_stack(&mut self) -> u32 {
        XDP_PASS
    }

    #[inline(always)]
    fn send_to_wireguard(&mut self) -> Result<u32, Reason> {
        self.put(0, wireguard::ENCRYPT_MAC).ok_or(Reason::AdjustRoomFailed)?;
        Ok(redirect(wireguard::xdp_end()))
    }

    /// XDP cannot hold a packet back.
    #[inline(always)]
    fn send_unresolved(&mut self, _ifindex: u32) -> Result<u32, Reason> {
        Err(Reason::NeighbourUnresolved)
    }
}
