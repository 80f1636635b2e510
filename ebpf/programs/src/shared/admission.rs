//! Admission of a flow to the flow table, in programs that are reached by tail call, and the
//! rejection of flows that have no backend.
//!
//! A flow may have to try several source ports before it finds a free one. A loop would make the
//! verifier check the flow table's code once for each iteration, so the admitting program tries one
//! port and then tail-calls itself.

use crate::shared::{
    flow_table::{Client, ClientFlow},
    maps::TAIL_CALL_STATE,
    telemetry::edges,
    wake,
};
use abi::{Be32, Reason, TailCallState, VipKey};
use packet::{TCP_RST, Transport};

/// The programs that can follow one attempt to find a source port, as indices into a program array.
#[derive(Clone, Copy)]
pub struct NextPrograms {
    /// The program that tries another port.
    pub retry: u32,
    /// The program that continues once the flow has its port.
    pub done: u32,
}

/// The state that the previous program has left for this one.
#[inline(always)]
pub fn tail_call_state() -> Result<&'static mut TailCallState, Reason> {
    // SAFETY: this is a per-CPU value, which no other program accesses before this one ends.
    Ok(unsafe { &mut *TAIL_CALL_STATE.get_ptr_mut(0).ok_or(Reason::ProgramMissing)? })
}

/// The flow that the tail call state describes, and the transport header of its current packet.
#[inline(always)]
fn pending_flow<C>(state: &TailCallState, client: C) -> (ClientFlow<C>, Transport) {
    let flow = ClientFlow {
        client,
        client_port: state.client_port,
        original_dst: state.original_dst,
        original_dst_port: state.original_dst_port,
        backend: state.target,
        backend_port: state.target_port,
        entry: state.entry,
        is_dsr: state.dsr != 0,
        proto: state.proto,
    };
    let l4 = Transport {
        src_port: state.client_port,
        dst_port: state.original_dst_port,
        proto: state.proto,
        flags: state.flags,
    };
    (flow, l4)
}

/// Tries to admit the flow under one source port, and returns the program to call next.
#[inline(always)]
pub fn admit_flow<C: Client>(state: &mut TailCallState, client: C, next: NextPrograms) -> Result<u32, Reason> {
    let (flow, l4) = pending_flow(state, client);
    if state.tries == 0 {
        state.tries = flow.first_attempt(&l4);
    }
    // Reload the number. Otherwise the verifier would explore the table's code once for each
    // possible first attempt.
    // SAFETY: the pointer is to a field of a valid reference.
    let tries = unsafe { (&raw const state.tries).read_volatile() };
    match flow.admit(&l4, tries)? {
        Some(admitted) => {
            state.source_port = admitted.port;
            state.confirmed = admitted.confirmed as u16;
            Ok(next.done)
        }
        None => {
            state.tries = tries + 1;
            Ok(next.retry)
        }
    }
}

/// As [`admit_flow`], but first looks for the flow in the table.
#[inline(always)]
pub fn find_or_admit<C: Client>(state: &mut TailCallState, client: C, next: NextPrograms) -> Result<u32, Reason> {
    let (flow, l4) = pending_flow(state, client);
    if state.tries == 0
        && let Some(admitted) = flow.lookup(&l4)
    {
        state.source_port = admitted.port;
        state.confirmed = admitted.confirmed as u16;
        return Ok(next.done);
    }
    admit_flow(state, client, next)
}

/// The reason to count if this packet is answered with a TCP reset, or `None` if it is dropped
/// silently.
#[inline(always)]
fn reset_reason(l4: &Transport, reason: Reason) -> Option<Reason> {
    // Only TCP has resets, and a reset is never answered with another one.
    if !l4.is_tcp() || l4.flags & TCP_RST != 0 {
        return None;
    }
    match reason {
        Reason::NoBackend => Some(Reason::ResetNoBackend),
        // A SYN can meet these two while a ring or a node is changing. Its retransmission finds the
        // new ring.
        Reason::BackendDown if !l4.is_syn() => Some(Reason::ResetBackendGone),
        Reason::NotOurEndpoint if !l4.is_syn() => Some(Reason::ResetNotOurEndpoint),
        _ => None,
    }
}

/// Counts a packet that has no backend in the traffic metrics, and decides what its client learns.
///
/// `Ok`: the caller sends a reset and counts it under the returned reason. `Err`: the packet is
/// dropped. `client` is zero for an IPv6 client.
#[inline(always)]
pub fn reject_flow(client: Be32, original_dst: &VipKey, l4: &Transport, reason: Reason) -> Result<Reason, Reason> {
    let opens_flow = !l4.is_tcp() || l4.is_syn();
    if reason == Reason::NoBackend && opens_flow && wake::request_for_packet(client, original_dst) {
        return Err(Reason::AwaitingInstance);
    }
    let reset = reset_reason(l4, reason);
    // A client's own reset is not counted, because the client has given up the connection anyway.
    if l4.flags & TCP_RST == 0 {
        edges::count_rejected(client, original_dst, reason, reset.is_some());
    }
    reset.ok_or(reason)
}
