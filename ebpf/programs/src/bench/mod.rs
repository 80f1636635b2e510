//! Wrappers for benchmarks of the programs. Each run first writes a fresh packet of another flow,
//! because BPF_PROG_TEST_RUN passes the packet on to the next run as the program left it.

use crate::{
    tc::veth,
    uplink::{
        classify::try_uplink,
        frame::xdp::{XdpFrame, verdict},
    },
};
use aya_ebpf::{
    bindings::{
        TC_ACT_UNSPEC,
        xdp_action::{XDP_PASS, XDP_TX},
    },
    btf_maps::{Array, PerCpuArray},
    macros::{btf_map, classifier, xdp},
    programs::{TcContext, XdpContext},
};
use core::intrinsics::{AtomicOrdering, atomic_cxchg};
use packet::Bytes;

/// Length of a tunnelled segment, in 8-byte words.
const WORDS: usize = 15;
const SRC_ADDR: usize = 26;
const SRC_PORT: usize = 34;
const DST_ADDR: usize = 30;
const DST_PORT: usize = 36;

/// What the wrappers send. `bpf-loader/benches/datapath.rs` has the same definition; keep them
/// equal.
#[repr(C)]
pub struct Plan {
    /// Number of flows (a power of two) minus one: a mask for the run's number.
    flows: u32,
    /// By how many bytes the program moves the frame's start; the wrapper moves it back.
    moves: i32,
    /// Not zero: run a program that only moves the start, to measure the cost of that alone.
    pair: u32,
    pad: u32,
    headers: [u64; WORDS],
}

#[btf_map(name = "bench_plan")]
static PLAN: Array<Plan, 1> = Array::new();
#[btf_map(name = "bench_runs")]
static RUNS: PerCpuArray<u64, 1> = PerCpuArray::new();
/// How often each action was returned. A measurement of the wrong path shows here.
#[btf_map(name = "bench_actions")]
static ACTIONS: PerCpuArray<u64, 8> = PerCpuArray::new();

/// Does nothing: measures the cost of BPF_PROG_TEST_RUN itself.
#[xdp(frags)]
pub fn bench_empty(_: XdpContext) -> u32 {
    XDP_PASS
}

/// Wraps a function that does nothing: measures the cost of the wrapper.
#[xdp(frags)]
pub fn bench_wrapper(ctx: XdpContext) -> u32 {
    wrap(&ctx, |ctx, plan| nothing(ctx, if plan.pair != 0 { plan.moves } else { 0 }))
}

/// Wraps `xdp_uplink`.
#[xdp(frags)]
pub fn bench_uplink(ctx: XdpContext) -> u32 {
    wrap(&ctx, |ctx, _| uplink(ctx))
}

// These must stay real function calls: a program reached by tail call returns to the caller of the
// function that made the tail call.
#[inline(never)]
fn uplink(ctx: &XdpContext) -> u32 {
    verdict(try_uplink(&mut XdpFrame::new(ctx)))
}

#[inline(never)]
fn nothing(ctx: &XdpContext, moves: i32) -> u32 {
    if moves != 0 && XdpFrame::new(ctx).adjust_head(moves).is_some() { XDP_TX } else { XDP_PASS }
}

/// Writes the next packet, runs `inner` on it, counts the action, and undoes a move of the frame's
/// start. Zero is `XDP_ABORTED`.
#[inline(always)]
fn wrap(ctx: &XdpContext, inner: impl Fn(&XdpContext, &Plan) -> u32) -> u32 {
    let Some(plan) = PLAN.get(0) else { return 0 };
    if write_packet(ctx, plan).is_none() {
        return 0;
    }
    let action = inner(ctx, plan);
    count(action);
    if action == XDP_TX && plan.moves != 0 && XdpFrame::new(ctx).adjust_head(-plan.moves).is_none() {
        return 0;
    }
    action
}

#[inline(always)]
fn count(action: u32) {
    if let Some(count) = ACTIONS.get_ptr_mut(action & 7) {
        // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
        unsafe { *count += 1 };
    }
}

#[inline(always)]
fn write_packet(ctx: &XdpContext, plan: &Plan) -> Option<()> {
    let flow = next_flow(plan)?;
    let mut frame = XdpFrame::new(ctx);
    let mut i = 0;
    // For a copy of this size, the compiler would call a function that copies byte by byte.
    while i < WORDS {
        frame.put(8 * i, plan.headers[i].to_ne_bytes())?;
        i += 1;
    }
    // The tunnel's outer headers stay as they are.
    if plan.moves <= 0 {
        let (host, port) = client(flow);
        frame.put(SRC_ADDR + 2, host.to_be_bytes())?;
        frame.put(SRC_PORT, port.to_be_bytes())?;
    }
    wait_for_cache()
}

/// Waits until the packet's bytes have reached the cache, as if a network card had written them.
/// Otherwise the processor would stall on the program's first reads, and the benchmark would blame
/// the program.
#[inline(always)]
fn wait_for_cache() -> Option<()> {
    let run = RUNS.get_ptr_mut(0)?;
    // SAFETY: as in `next_flow`; an aligned word.
    unsafe { atomic_cxchg::<u64, { AtomicOrdering::SeqCst }, { AtomicOrdering::SeqCst }>(run, 0, 0) };
    Some(())
}

/// The client of a flow, as two parts of its address and port. Clients use only some of their
/// ports, so that a flow whose slot is taken can get another port.
#[inline(always)]
const fn client(flow: u32) -> (u16, u16) {
    ((flow >> 14) as u16, 0x4000 | flow as u16 & 0x3fff)
}

/// The number of the flow that this run's packet belongs to.
#[inline(always)]
fn next_flow(plan: &Plan) -> Option<u32> {
    let run = RUNS.get_ptr_mut(0)?;
    // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
    unsafe {
        *run += 1;
        Some(*run as u32 & plan.flows)
    }
}

// The same three programs for TC, around `tc_veth`.

#[classifier]
pub fn bench_tc_empty(_: TcContext) -> i32 {
    TC_ACT_UNSPEC
}

#[classifier]
pub fn bench_tc_wrapper(ctx: TcContext) -> i32 {
    wrap_tc(&ctx, tc_nothing)
}

#[classifier]
pub fn bench_tc_veth(ctx: TcContext) -> i32 {
    wrap_tc(&ctx, tc_inner)
}

#[inline(never)]
fn tc_inner(ctx: &TcContext) -> i32 {
    veth::run(ctx)
}

#[inline(never)]
fn tc_nothing(ctx: &TcContext) -> i32 {
    if ctx.len() == 0 { 0 } else { TC_ACT_UNSPEC }
}

#[inline(always)]
fn wrap_tc(ctx: &TcContext, inner: impl Fn(&TcContext) -> i32) -> i32 {
    let Some(plan) = PLAN.get(0) else { return 0 };
    if write_reply(ctx, plan).is_none() {
        return 0;
    }
    let verdict = inner(ctx);
    count(verdict as u32);
    verdict
}

/// Writes replies to the flows that [`write_packet`] makes.
#[inline(always)]
fn write_reply(ctx: &TcContext, plan: &Plan) -> Option<()> {
    let flow = next_flow(plan)?;
    ctx.store(0, &plan.headers, 0).ok()?;
    if plan.flows == 0 {
        return Some(());
    }
    let (host, port) = client(flow);
    ctx.store(DST_ADDR + 2, &host.to_be(), 0).ok()?;
    ctx.store(DST_PORT, &port.to_be(), 0).ok()
}
