//! A reflector for the far end of a machine's link that keeps small datagrams circulating: however
//! the machine rewrote a datagram, it gets its original headers back and is sent to the machine
//! again. `cargo xtask bench lab` uses it to measure the forwarding rate without the cost of
//! sockets.
//!
//! Each datagram carries its original headers as its payload. All other frames pass.
#![no_std]
#![no_main]

use aya_ebpf::{
    bindings::xdp_action::{XDP_DROP, XDP_PASS, XDP_TX},
    helpers::bpf_xdp_adjust_head,
    macros::xdp,
    programs::XdpContext,
};
use packet::{ETHERNET, IPV4, OUTER, UDP};

/// The shortest frame: 64 bytes, of which the card adds the last four.
const FRAME: usize = 60;
const PAYLOAD: usize = ETHERNET + IPV4 + UDP;
/// From the TTL to the UDP ports.
const HEADERS: usize = 16;
/// TTL and protocol of a datagram as it was first sent, at the start of its payload.
const MARK: [u8; 2] = [64, 17];

/// Sends a benchmark datagram back to the machine that it came from.
#[xdp(frags)]
pub fn wheel(ctx: XdpContext) -> u32 {
    // The benchmark's frames are recognized by their length, with or without a tunnel, and by the
    // mark.
    let outer_len = match ctx.data_end() - ctx.data() {
        FRAME => 0,
        len if len == FRAME + OUTER => OUTER,
        _ => return XDP_PASS,
    };
    if bytes::<2>(&ctx, outer_len + PAYLOAD).is_none_or(|mark| *mark != MARK) {
        return XDP_PASS;
    }
    restore_headers(&ctx, outer_len).map_or(XDP_DROP, |()| XDP_TX)
}

/// Strips the tunnel if there is one, swaps the MAC addresses, and copies the original headers out
/// of the payload.
#[inline(always)]
fn restore_headers(ctx: &XdpContext, outer_len: usize) -> Option<()> {
    let macs = *bytes::<12>(ctx, 0)?;
    // SAFETY: the context is the one the program was called with; `bytes` reloads its pointers.
    if outer_len != 0 && unsafe { bpf_xdp_adjust_head(ctx.ctx, outer_len as i32) } != 0 {
        return None;
    }
    let frame = bytes::<FRAME>(ctx, 0)?;
    frame[..6].copy_from_slice(&macs[6..]);
    frame[6..12].copy_from_slice(&macs[..6]);
    let (headers, payload) = frame.split_at_mut(PAYLOAD);
    headers[ETHERNET + 8..][..HEADERS].copy_from_slice(&payload[..HEADERS]);
    headers[PAYLOAD - 2..].copy_from_slice(&payload[HEADERS..]);
    Some(())
}

/// `N` bytes of the frame in place, after the bounds check that the verifier requires.
#[inline(always)]
#[expect(clippy::mut_from_ref, reason = "the bytes belong to the frame, not to the context")]
fn bytes<const N: usize>(ctx: &XdpContext, at: usize) -> Option<&mut [u8; N]> {
    let start = ctx.data() + at;
    // SAFETY: the bytes lie inside the frame, which XDP owns while the program runs; byte arrays
    // need no alignment.
    (start + N <= ctx.data_end()).then(|| unsafe { &mut *(start as *mut [u8; N]) })
}

/// Nothing here panics, but the linker requires a handler.
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
