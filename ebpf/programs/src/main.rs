//! The programs that run in the kernel: one file per event in a packet's life. `maps` holds the shared state.
//!
//! ```text
//!            wire                          allocation                     socket
//!             │                                 │                            │
//!        xdp_uplink ── tunnel ── xdp_uplink ── veth ── tc_veth            sockets
//!         (entry)                (backend's node)    (replies, overlay)
//!                                    └─ node's own stack ── tc_uplink (replies)
//! ```
//!
//! Programs hand frames on by tail call, because the verifier and a stack of 512 bytes allow no larger ones:
//!
//! ```text
//! xdp_uplink   what comes in by the uplink (`fast` first: known flows, and packets for no service)
//!   ├─ xdp_tag, xdp_options     make the frame plain; then xdp_uplink again
//!   ├─ xdp_fragment, xdp_icmp   packets without ports of their own
//!   ├─ xdp_policy               services with allow lists, affinity or direct replies
//!   ├─ xdp_admit ─ xdp_deliver  a backend on this node: the flow table, then the veth; also resets for what leads nowhere
//!   ├─ xdp_nat ─ xdp_nat_out    a backend outside the mesh; xdp_nat_back and xdp_nat_error take what comes back
//!   ├─ xdp_tell                 tells the sender why its packet went no further
//!   ├─ xdp_odd, xdp_reply_icmp, xdp_routed   what other nodes send
//!   └─ xdp_six*                 the same for IPv6
//! tc_veth      what leaves an allocation
//!   ├─ tc_service ─ tc_service_admit ─ tc_service_deliver   packets to a service that no socket hook redirected
//!   ├─ tc_dns                   queries to the node's name server, most of which are answered here
//!   └─ tc_options, tc_odd, tc_cut, tc_inside, tc_nat, tc_six*
//! tc_uplink    what leaves the node's own stack (tc_tell, tc_six_uplink)
//! guard        new connections to allocations with ports that intentions protect
//! sockets      connect, sendmsg, recvmsg and getpeername of allocations and of the node
//! sockets_tally   counts what the connections have sent that `sockets` led to a backend, and which were cut off
//! ```
#![no_std]
#![no_main]
// Needed for compare-and-exchange: `core::sync::atomic` has none for this target, although its instruction
// set does.
#![feature(core_intrinsics)]
#![expect(internal_features, reason = "see above")]
// Needed for the barriers in `order`.
#![feature(asm_experimental_arch)]

#[cfg(feature = "bench")]
mod bench;
#[cfg(feature = "bench")]
mod bench_tc_ingress;
mod count;
mod deliver;
mod edges;
mod entry;
mod fast;
mod flow;
mod fragment;
mod frame;
mod guard;
mod icmp;
mod listen;
mod maps;
mod mtu;
mod nat;
mod nat_six;
mod near;
mod options;
mod order;
mod own;
mod policy;
mod routed;
mod six;
mod six_odd;
mod sockets;
mod sockets_six;
mod sockets_tally;
mod tag;
mod tc;
mod tc_cut;
mod tc_dns;
mod tc_hush;
mod tc_odd;
mod tc_service;
mod tc_six;
mod tc_six_odd;
mod tc_tell;
mod tc_uplink;
mod tc_veth;
mod tell;
mod xdp_uplink;

/// The kernel allows GPL-only helpers only to programs with a compatible license.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";

/// Nothing here panics, but the linker requires a handler.
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
