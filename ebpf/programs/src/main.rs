//! The eBPF programs, grouped by the hook that they attach to.
//!
//! ```text
//!            wire                          allocation                     socket
//!             │                                 │                            │
//!        xdp_uplink ── tunnel ── xdp_uplink ── veth ── tc_veth            sock/
//!         (entry)               (backend's node)   (replies, overlay)
//!                                   └─ node's own stack ── tc_uplink (replies)
//! ```
//!
//! Larger programs would exceed the verifier's limits and the 512-byte stack, so work is split across tail calls.
//! [`xdp`], [`tc`] and [`sock`] list their programs. All three build on [`shared`], which has the maps and the tables.
#![no_std]
#![no_main]
// Needed for compare-and-exchange: `core::sync::atomic` has none for this target, although its instruction
// set does.
#![feature(core_intrinsics)]
#![expect(internal_features, reason = "see above")]
// Needed for the barriers in `shared::barrier`.
#![feature(asm_experimental_arch)]

#[cfg(feature = "bench")]
mod bench;
mod shared;
mod sock;
mod tc;
mod xdp;

/// The kernel allows GPL-only helpers only to programs with a compatible license.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";

/// Nothing here panics, but the linker requires a handler.
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
