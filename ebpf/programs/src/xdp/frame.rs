//! Access to the frame under XDP, tail calls, and the final verdict.

use crate::shared::{
    maps::{PROGRAMS, TAIL_CALL_STATE},
    telemetry::metrics,
};
use abi::{Kind, Reason, TailCallState};
use aya_ebpf::{
    bindings::xdp_action::{XDP_DROP, XDP_PASS},
    helpers::{bpf_xdp_adjust_head, bpf_xdp_adjust_tail, bpf_xdp_get_buff_len},
    programs::XdpContext,
};
use packet::Bytes;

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
pub struct Frame<'a> {
    ctx: &'a XdpContext,
}

impl<'a> Frame<'a> {
    #[inline(always)]
    pub fn new(ctx: &'a XdpContext) -> Self {
        Self { ctx }
    }

    /// The program's context, for helpers that need it.
    #[inline(always)]
    pub fn ctx(&self) -> &XdpContext {
        self.ctx
    }

    /// The interface that the frame came in by.
    #[inline(always)]
    pub fn ingress_ifindex(&self) -> u32 {
        // SAFETY: the context is the one the program was called with.
        unsafe { (&raw const (*self.ctx.ctx).ingress_ifindex).read_volatile() }
    }

    /// Moves the frame's start by `delta` bytes. A negative number makes room in front, and a
    /// positive one removes headers.
    #[inline(always)]
    pub fn adjust_head(&mut self, delta: i32) -> Option<()> {
        // SAFETY: the context is the one the program was called with; every access reloads its
        // pointers.
        (unsafe { bpf_xdp_adjust_head(self.ctx.ctx, delta) } == 0).then_some(())
    }

    /// Truncates the frame to `len` bytes. A shorter frame stays as it is.
    #[inline(always)]
    pub fn truncate(&mut self, len: usize) -> Option<()> {
        let excess = self.len() as i32 - len as i32;
        // SAFETY: as in `adjust_head`.
        (excess <= 0 || unsafe { bpf_xdp_adjust_tail(self.ctx.ctx, -excess) } == 0).then_some(())
    }

    /// Truncates the frame to `len` bytes, or lengthens it. If its buffer has no room, it stays as
    /// it is.
    #[inline(always)]
    pub fn resize(&mut self, len: usize) -> Option<()> {
        // SAFETY: as in `adjust_head`.
        (unsafe { bpf_xdp_adjust_tail(self.ctx.ctx, len as i32 - self.len() as i32) } == 0).then_some(())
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

    /// The first `N` bytes in place, so that several changes need only one bounds check.
    #[inline(always)]
    pub fn first<const N: usize>(&mut self) -> Option<&mut [u8; N]> {
        // SAFETY: the N bytes lie inside the frame, which the program owns and this handle borrows
        // mutably; byte arrays need no alignment.
        self.at::<N>(0).map(|p| unsafe { &mut *p })
    }

    /// A pointer to `N` bytes at this offset. The comparison is the bounds check that the verifier
    /// requires.
    #[inline(always)]
    fn at<const N: usize>(&self, offset: usize) -> Option<*mut [u8; N]> {
        let start = self.ctx.data() + offset;
        (start + N <= self.ctx.data_end()).then_some(start as *mut [u8; N])
    }
}

impl Bytes for Frame<'_> {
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

/// Stores the state and tail-calls a program. Nothing can overwrite the state in between, because a
/// chain of programs runs to completion on one CPU.
#[inline(always)]
pub fn tail_call_with(frame: &Frame<'_>, program: u32, state: &TailCallState) -> Result<u32, Reason> {
    let slot = TAIL_CALL_STATE.get_ptr_mut(0).ok_or(Reason::ProgramMissing)?;
    // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
    unsafe { *slot = *state };
    tail_call(frame, program)
}

/// Tail-calls a program with the current tail call state. It returns only if that program is not
/// loaded.
#[inline(always)]
pub fn tail_call(frame: &Frame<'_>, program: u32) -> Result<u32, Reason> {
    // SAFETY: nothing here needs to be dropped; it returns only when there is no such program.
    unsafe { PROGRAMS.tail_call(frame.ctx(), program) };
    Err(Reason::ProgramMissing)
}
