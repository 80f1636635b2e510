//! The state that programs pass across tail calls, and the admission of the flow in it to the flow table.

use crate::shared::{
    edges,
    flow_table::{Client, ClientFlow},
    maps::TAIL_CALL_STATE,
};
use abi::{Be32, Reason, TailCallState, VipKey};
use packet::{TCP_RST, Transport};

/// The state that the previous program has left for this one.
#[inline(always)]
pub fn tail_call_state() -> Result<&'static mut TailCallState, Reason> {
    // SAFETY: a per-CPU value, which no other program accesses before this one ends.
    Ok(unsafe { &mut *TAIL_CALL_STATE.get_ptr_mut(0).ok_or(Reason::ProgramMissing)? })
}

/// The flow in the tail call state, as the flow table knows it.
#[inline(always)]
fn pending_flow<C>(state: &TailCallState, client: C) -> (ClientFlow<C>, Transport) {
    let forward = ClientFlow {
        client,
        client_port: state.client_port,
        dialled: state.dialled,
        dialled_port: state.dialled_port,
        backend: state.target,
        backend_port: state.target_port,
        entry: state.entry,
        direct: state.direct != 0,
        proto: state.proto,
    };
    let l4 =
        Transport { src_port: state.client_port, dst_port: state.dialled_port, proto: state.proto, flags: state.flags };
    (forward, l4)
}

/// Tries one source port, and returns the program to call next: `again` to try another port, or `deliver`.
#[inline(always)]
pub fn admit_flow<C: Client>(state: &mut TailCallState, client: C, [again, deliver]: [u32; 2]) -> Result<u32, Reason> {
    let (forward, l4) = pending_flow(state, client);
    if state.tries == 0 {
        state.tries = forward.first_attempt(&l4);
    }
    // SAFETY: a field of this value. Reloaded, or the verifier would explore the table's code once for each possible
    // first attempt.
    let tries = unsafe { (&raw const state.tries).read_volatile() };
    match forward.admit(&l4, tries)? {
        Some(admitted) => {
            state.source_port = admitted.port;
            state.confirmed = admitted.confirmed as u16;
            Ok(deliver)
        }
        None => {
            state.tries = tries + 1;
            Ok(again)
        }
    }
}

/// As [`admit_flow`], but first looks for the flow in the table.
#[inline(always)]
pub fn find_or_admit<C: Client>(state: &mut TailCallState, client: C, next: [u32; 2]) -> Result<u32, Reason> {
    let (forward, l4) = pending_flow(state, client);
    if state.tries == 0
        && let Some(admitted) = forward.lookup(&l4)
    {
        (state.source_port, state.confirmed) = (admitted.port, admitted.confirmed as u16);
        return Ok(next[1]);
    }
    admit_flow(state, client, next)
}

/// The reason to count if this packet gets a reset; `None` if it gets none. A SYN that arrived while a ring or node was
/// changing gets none: its retransmission finds the new ring.
#[inline(always)]
fn reset_reason(l4: &Transport, reason: Reason) -> Option<Reason> {
    if !l4.is_tcp() || l4.flags & TCP_RST != 0 {
        return None;
    }
    match reason {
        Reason::NoBackend => Some(Reason::ResetNoBackend),
        Reason::BackendDown if !l4.is_syn() => Some(Reason::ResetBackendGone),
        Reason::NotOurEndpoint if !l4.is_syn() => Some(Reason::ResetNotOurEndpoint),
        _ => None,
    }
}

/// Counts a packet that finds no backend for its edge. Returns the reason under which its connection is reset, or the
/// one for which the packet is dropped. `client` is zero for an IPv6 client.
#[inline(always)]
pub fn reject_flow(client: Be32, dialled: &VipKey, l4: &Transport, reason: Reason) -> Result<Reason, Reason> {
    let answer = reset_reason(l4, reason);
    // A client's own reset is no loss.
    if l4.flags & TCP_RST == 0 {
        edges::count_rejected(client, dialled, reason, answer.is_some());
    }
    answer.ok_or(reason)
}
