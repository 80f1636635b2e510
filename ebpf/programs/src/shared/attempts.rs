//! Follows TCP handshakes with instances, so that the agent learns which ones to probe; see [`Attempt`].
//!
//! Slots are written without a lock. A lost write costs a needless probe, or delays one until the next connection.

use crate::shared::{
    flow_table::now,
    lookup,
    maps::{ATTEMPTS, BACKENDS, REFUSED_FLOWS},
};
use abi::{Attempt, Be16, Be32, FlowKey, PROTO_TCP, Stamp, VIP_REDISPATCH, VipKey};
use aya_ebpf::bindings::BPF_ANY;

/// Clients repeat a SYN within 3 s. A refusal more than about 4 s after the last is for a new connection from the same port.
const REPEAT_UNITS_MAX: u32 = 20;

/// Records that a socket is sending its SYN.
#[inline(always)]
pub fn on_connect(attempt: Attempt) {
    update(attempt, |found| (found.0 == 0).then_some(attempt));
}

/// Records a SYN that is being forwarded to this backend.
#[inline(always)]
pub fn on_syn(backend: u32) {
    let Some(attempt) = to_backend(backend) else { return };
    update(attempt, |found| {
        let found = if found.0 == 0 { attempt } else { found };
        (found.has_same_instance(attempt) && !found.is_saturated()).then_some(found.with_packet())
    });
}

#[inline(always)]
pub fn on_established(attempt: Attempt) {
    update(attempt, |found| found.has_same_instance(attempt).then_some(Attempt(0)));
}

/// Records a client's first segment after its SYN. Unlike the instance's reply, it passes the entry node in every mode.
#[inline(always)]
pub fn on_confirmed(backend: u32) {
    if let Some(attempt) = to_backend(backend) {
        on_established(attempt);
    }
}

/// Whether the backend [seems dead](Attempt::seems_dead).
#[inline(always)]
pub fn seems_dead(backend: u32) -> bool {
    let Some(attempt) = to_backend(backend) else { return false };
    let Some(slot) = ATTEMPTS.get_ptr(attempt.slot()) else { return false };
    // SAFETY: the pointer comes from a checked lookup, and the word is read whole.
    let found = Attempt(unsafe { slot.read_volatile() });
    found.has_same_instance(attempt) && found.seems_dead()
}

/// Whether to drop the reset with which an instance refuses this flow. The entry node sends the client's next SYN to another
/// instance. If that SYN comes here again, there is no better instance, and the client gets its answer.
#[expect(clippy::needless_borrows_for_generic_args, reason = "a copy would take space on the stack")]
#[inline(always)]
pub fn drops_refusal(key: &FlowKey, original_dst: Be32, port: Be16) -> bool {
    // Another node's address has no frontend here, but all nodes have the same kernel ports.
    let Some(uplink) = lookup::uplink() else { return false };
    let frontend = match lookup::exact_frontend(&VipKey { addr: original_dst, port, proto: PROTO_TCP, pad: 0 }) {
        None => lookup::exact_frontend(&VipKey { addr: uplink.addr, port, proto: PROTO_TCP, pad: 0 }),
        found => found,
    };
    if frontend.is_none_or(|vip| vip.flags & VIP_REDISPATCH == 0) {
        return false;
    }

    let attempt = Attempt::to(key.backend, key.backend_port);
    update(attempt, |found| found.has_same_instance(attempt).then_some(found.refused()));

    let now = now();
    // SAFETY: the value is read at once.
    let last = unsafe { REFUSED_FLOWS.get(key) }.copied();
    if last.is_some_and(|last| Stamp::new(last, 0).idle(now) <= REPEAT_UNITS_MAX) {
        let _ = REFUSED_FLOWS.remove(key);
        return false;
    }
    REFUSED_FLOWS.insert(key, &now, BPF_ANY as u64).is_ok()
}

#[inline(always)]
fn to_backend(id: u32) -> Option<Attempt> {
    BACKENDS.get(id).map(|backend| Attempt::to(backend.addr, backend.port))
}

/// Replaces what is in the attempt's slot, unless `next` returns `None`.
#[inline(always)]
fn update(attempt: Attempt, next: impl FnOnce(Attempt) -> Option<Attempt>) {
    let Some(slot) = ATTEMPTS.get_ptr_mut(attempt.slot()) else { return };
    // SAFETY: the pointer comes from a checked lookup, and the word is read and written whole.
    unsafe {
        if let Some(next) = next(Attempt(slot.read_volatile())) {
            slot.write_volatile(next.0);
        }
    }
}
