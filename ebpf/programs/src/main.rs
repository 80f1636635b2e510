//! The eBPF programs of the data path, grouped by the hook that they attach to.
//!
//! ```text
//! client ──> xdp_uplink ══ Geneve tunnel ══> xdp_uplink ──> veth ──> allocation
//!           (entry node)                  (backend's node)               │
//! client <── xdp_uplink <═══ Geneve tunnel ═══════════════ tc_veth <─────┘ reply
//!
//! a process on a node ── connect4 rewrites the destination ──> backend, without NAT
//! ```
//!
//! Start with `uplink/classify.rs` for a client's packet, `tc/veth.rs` for its reply, and
//! `sock/socket_lb.rs` for a connection inside the cluster. [`uplink`], [`tc`] and [`sock`] list their
//! programs. All three build on [`shared`], which has the maps and the tables.
//!
//! # Terms
//!
//! - The **original destination** of a flow is the address and port that its client connected to,
//!   before DNAT. If it belongs to a service, it is a **frontend**.
//! - A **backend** is an instance of a service. The service's **ring** is a Maglev table of its
//!   backends. An **external** backend runs outside the overlay.
//! - The **entry node** receives a client's packets and selects their backend. It records the
//!   selection in its **backend cache**.
//! - The backend's node records the flow in its **flow table**, by which it translates replies.
//!   They return through the entry node, or straight to the client with direct server return
//!   (**DSR**).
//! - The **uplink** is the node's interface to other machines. An **endpoint** is the veth pair of
//!   a local allocation.
//! - A **fragment** has ports only if it is the first of its datagram. The others are **later
//!   fragments**.
//!
//! # What the verifier asks of this code
//!
//! The kernel's verifier follows every path through a program before it accepts it. The programs
//! must load on kernel 5.15, which explains most of what looks unusual here:
//!
//! - A program and the functions that it calls share 512 bytes of stack, and the number of paths is
//!   limited. So nearly every function is `#[inline(always)]`, and rare work is in separate
//!   programs behind **tail calls**. A tail call that succeeds does not return, and its only
//!   argument is the context. Everything else travels in [`abi::TailCallState`].
//! - The verifier rejects reads of uninitialized stack bytes, which the compiler emits when it
//!   copies an enum whose variants differ in size. Some results are therefore plain integers with a
//!   reserved value. Recent kernels allow such reads, so the test `spills` looks for them.
//! - It also rejects misaligned access to the stack, and computed addresses of the context's
//!   fields. Volatile reads and writes keep the compiler from merging neighbouring accesses into
//!   such ones.
//! - If the verifier knows several possible values of a variable, it checks all later code once for
//!   each. Passing the value through a map's memory makes it unknown, and the paths merge again.
//! - The loader sets the `#[unsafe(no_mangle)]` statics. They are read volatile, so the compiler
//!   cannot assume their initial value. The verifier does know their value, and removes the code
//!   that they turn off.
//!
//! A program `foo` calls `try_foo` and only turns its result into a verdict. An `Err` is the
//! [`abi::Reason`] under which the packet is counted. In safety comments, a *checked lookup* is a
//! map lookup whose result was tested for null; the kernel keeps that memory valid while the
//! program runs.
#![no_std]
#![no_main]
// Needed for compare-and-exchange: `core::sync::atomic` has none for this target, although its
// instruction set does.
#![feature(core_intrinsics)]
#![expect(internal_features, reason = "compare-and-exchange is only available as an intrinsic")]
// Needed for the barriers in `shared::barrier`.
#![feature(asm_experimental_arch)]

#[cfg(feature = "bench")]
mod bench;
mod shared;
mod sock;
mod tc;
mod uplink;

/// The kernel allows GPL-only helpers only to programs with a compatible license.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";

/// Nothing here panics, but the linker requires a handler.
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
