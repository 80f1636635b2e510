//! An XDP program that uses up a frame's headroom, and then runs the node's own program. Tests attach
//! it in the role of a driver that leaves none.
#![no_std]
#![no_main]

use abi::{maps, programs};
use aya_ebpf::{
    bindings::xdp_action::XDP_PASS,
    btf_maps::{PerCpuArray, ProgramArray},
    helpers::{
        bpf_xdp_adjust_head, bpf_xdp_adjust_tail, bpf_xdp_get_buff_len, bpf_xdp_load_bytes, bpf_xdp_store_bytes,
    },
    macros::{btf_map, xdp},
    programs::XdpContext,
};

/// Of the 216 bytes that a veth leaves, so that fewer remain than the tunnel needs.
const SHIFT: i32 = 200;
const FRAME_MAX: usize = 2048;

#[btf_map(name = "buffer")]
static BUFFER: PerCpuArray<[u8; FRAME_MAX], 1> = PerCpuArray::new();

/// The test puts the node's array in its place.
#[btf_map(name = "programs")]
static PROGRAMS: ProgramArray<{ maps::PROGRAMS_MAX as usize }> = ProgramArray::new();

#[xdp(frags)]
pub fn xdp_cramped(ctx: XdpContext) -> u32 {
    let Some(buffer) = BUFFER.get_ptr_mut(0) else { return XDP_PASS };
    // SAFETY: the context is the one the program was called with, the length fits the buffer, and
    // nothing needs to be dropped.
    unsafe {
        // Move the frame to the front of its memory.
        let len = (bpf_xdp_get_buff_len(ctx.ctx) as u32).wrapping_sub(1) % FRAME_MAX as u32 + 1;
        bpf_xdp_load_bytes(ctx.ctx, 0, buffer.cast(), len);
        if bpf_xdp_adjust_head(ctx.ctx, -SHIFT) == 0 {
            bpf_xdp_store_bytes(ctx.ctx, 0, buffer.cast(), len);
            bpf_xdp_adjust_tail(ctx.ctx, -SHIFT);
        }
        PROGRAMS.tail_call(&ctx, programs::RECIRCULATE);
    }
    XDP_PASS
}

/// Nothing here panics, but the linker requires a handler.
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
