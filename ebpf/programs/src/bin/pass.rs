//! An object with one XDP program that passes everything. Tests attach it in the role of another
//! tool's program.
#![no_std]
#![no_main]

use aya_ebpf::{bindings::xdp_action::XDP_PASS, macros::xdp, programs::XdpContext};

#[xdp(frags)]
pub fn xdp_pass(_: XdpContext) -> u32 {
    XDP_PASS
}

/// Nothing here panics, but the linker requires a handler.
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
