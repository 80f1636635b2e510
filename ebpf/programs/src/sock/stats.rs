//! Counts the traffic of socket-LB TCP connections, and which of them were aborted. Their packets
//! need no translation, so no other program counts them for their backend. Also passes the events
//! of connections on to [`traffic`] and [`mesh`].
//!
//! The kernel calls the program for every connection on the machine. Only translated ones, and
//! those that [`traffic`] counts, enable the callback for state changes.

use crate::{
    shared::{
        attempts,
        ip::{self, AF_INET},
        maps::{BACKENDS, PEERS},
        telemetry::{edges, metrics},
    },
    sock::{
        mesh::{self, handshakes},
        socket_lb::LOCALHOST,
        traffic,
    },
};
use abi::{Attempt, BACKEND_NONE, Backend, BackendCounters, Be16, Be32, Peers, mesh::ROLE_REDIRECTED};
use aya_ebpf::{
    bindings::{
        BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB, BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB, BPF_SOCK_OPS_STATE_CB,
        BPF_SOCK_OPS_STATE_CB_FLAG, BPF_SOCK_OPS_TCP_CONNECT_CB, BPF_TCP_CLOSE, BPF_TCP_ESTABLISHED, BPF_TCP_SYN_SENT,
        bpf_sock, bpf_sock_ops,
    },
    helpers::{bpf_get_netns_cookie, generated::bpf_sk_storage_get},
    macros::sock_ops,
    programs::SockOpsContext,
};
use core::ptr::null_mut;

/// Leaves the operation's result to the kernel's defaults, or to other programs.
const USE_DEFAULTS: u32 = 1;

/// Follows a TCP socket through its life. The kernel calls the program with one operation for each
/// event.
#[sock_ops]
pub fn socket_stats(ctx: SockOpsContext) -> u32 {
    match ctx.op() {
        // The socket is about to send its SYN.
        BPF_SOCK_OPS_TCP_CONNECT_CB => {
            if let Some(attempt) = attempt(&ctx) {
                attempts::on_connect(attempt);
            }

            // A handshake that has begun in the mesh ends there, also if the last port leaves it
            // meanwhile. So none of its steps depends on that alone.
            let is_meshed = mesh::is_enabled() || mesh::state(socket(&ctx)).is_some();
            let has_handshake = is_meshed && handshakes::on_connect(ctx.ops, socket(&ctx));
            if has_handshake || peers(&ctx).is_some() || traffic::is_counted(socket(&ctx)) {
                watch_state(&ctx);
            }
        }
        // An incoming connection has completed its handshake.
        BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB => {
            handshakes::on_accepted(ctx.ops, socket(&ctx));
            if edges::is_enabled() && traffic::on_accepted(ctx.ops) {
                watch_state(&ctx);
            }
        }
        // An outgoing connection has completed its handshake.
        BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB => {
            if let Some(attempt) = attempt(&ctx) {
                attempts::on_established(attempt);
            }
            if !edges::is_enabled() {
                return USE_DEFAULTS;
            }
            let socket = socket(&ctx);
            // SAFETY: the field is readable for this program type.
            let rtt_eighths_us = unsafe { (&raw const (*ctx.ops).srtt_us).read_volatile() };
            traffic::on_established(socket, rtt_eighths_us >> 3);
        }
        // A socket for which `watch_state` was called has closed.
        BPF_SOCK_OPS_STATE_CB if ctx.arg(1) == BPF_TCP_CLOSE => {
            count_ended(&ctx);
            count_redirected(&ctx);
            handshakes::on_closed(ctx.ops, socket(&ctx));
            traffic::on_closed(socket(&ctx), state_before(&ctx), payload(&ctx));
        }
        _ => {}
    }
    USE_DEFAULTS
}

/// Where a socket of this node connects to, if that may be an instance.
#[inline(always)]
fn attempt(ctx: &SockOpsContext) -> Option<Attempt> {
    // The mesh proxy holds a redirected SYN until an instance has accepted the connection.
    if let Some(state) = mesh::state(socket(ctx)).filter(|state| state.role == ROLE_REDIRECTED) {
        return Some(Attempt::to(state.backend, state.backend_port));
    }
    // SAFETY: the helper takes this program type's context.
    if !mesh::is_own_netns(unsafe { bpf_get_netns_cookie(ctx.ops.cast()) }) {
        return None;
    }
    let ([addr, _], port) = remote(ctx);
    // An external instance may have any address.
    (addr.to_bytes()[0] != LOCALHOST.to_bytes()[0]).then_some(Attempt::to(addr, port))
}

/// Asks the kernel to call the program whenever this socket changes its state.
#[inline(always)]
fn watch_state(ctx: &SockOpsContext) {
    // Other programs may have set other flags.
    let _ = ctx.set_cb_flags((ctx.cb_flags() | BPF_SOCK_OPS_STATE_CB_FLAG) as i32);
}

#[inline(always)]
fn socket(ctx: &SockOpsContext) -> *mut bpf_sock {
    // SAFETY: this program type may read these bytes of its context.
    unsafe { (&raw const (*ctx.ops).__bindgen_anon_2.sk).read_volatile() }
}

/// The bytes that the socket has sent and received. The kernel counts a SYN or a FIN as one more.
#[inline(always)]
fn payload(ctx: &SockOpsContext) -> [u64; 2] {
    // SAFETY: both fields are readable for this program type.
    unsafe {
        [(&raw const (*ctx.ops).bytes_acked).read_volatile(), (&raw const (*ctx.ops).bytes_received).read_volatile()]
    }
}

/// The TCP state that the socket is leaving.
#[inline(always)]
fn state_before(ctx: &SockOpsContext) -> u32 {
    // SAFETY: this program type may read these bytes of its context. Read alone, so that the load
    // is not merged with that of the new state.
    unsafe { (&raw const (*ctx.ops).__bindgen_anon_1.args[0]).read_volatile() }
}

/// Counts a closed connection for the backend that socket load balancing chose for it.
#[inline(always)]
fn count_ended(ctx: &SockOpsContext) {
    let Some(id) = peers(ctx).map(Peers::backend_id) else { return };
    let (addresses, port) = remote(ctx);
    // The id may be another backend's by now, and the socket may have connected to something else
    // since.
    if let Some(backend) = BACKENDS.get(id)
        && addresses.iter().any(|addr| backend.is_at(*addr, port))
    {
        count_for(ctx, id, backend);
    }
}

/// As [`count_ended`], for a connection that went through the mesh proxy.
#[inline(always)]
fn count_redirected(ctx: &SockOpsContext) {
    if let Some(state) = mesh::state(socket(ctx))
        && state.role == ROLE_REDIRECTED
        && state.backend_id != BACKEND_NONE
        && let Some(backend) = BACKENDS.get(state.backend_id)
        && backend.is_at(state.backend, state.backend_port)
    {
        count_for(ctx, state.backend_id, backend);
    }
}

/// Adds the kernel's statistics of the connection to the backend's counters.
#[inline(always)]
fn count_for(ctx: &SockOpsContext, id: u32, backend: &Backend) {
    // SAFETY: the field is readable for this program type.
    let segments = unsafe { (*ctx.ops).segs_out };
    // SAFETY: as above.
    let acked = unsafe { (*ctx.ops).bytes_acked };
    metrics::add_all(id, &BackendCounters::of_connection(segments, acked));
    if was_aborted(ctx) {
        metrics::backend_reset(backend.addr, backend.port);
    }
}

/// Whether the connection ended without an orderly close: it was refused or reset, or timed out.
/// The kernel does not say which end has reset it.
#[inline(always)]
fn was_aborted(ctx: &SockOpsContext) -> bool {
    let before = state_before(ctx);
    before == BPF_TCP_ESTABLISHED || before == BPF_TCP_SYN_SENT
}

/// The storage of a socket that was translated to a backend.
#[inline(always)]
fn peers(ctx: &SockOpsContext) -> Option<&Peers> {
    // SAFETY: the socket, if there is one, lives as long as the call; the storage is the socket's
    // own.
    unsafe {
        let socket = socket(ctx);
        if socket.is_null() {
            return None;
        }
        bpf_sk_storage_get((&raw const PEERS).cast_mut().cast(), socket.cast(), null_mut(), 0).cast::<Peers>().as_ref()
    }
}

/// The addresses by which the backend at the other end may be known, and its port.
#[inline(always)]
fn remote(ctx: &SockOpsContext) -> ([Be32; 2], Be16) {
    let ops: *const bpf_sock_ops = ctx.ops;
    // SAFETY: this program type may read these bytes of its context, each at its own offset, so no
    // load may be merged with another. The port is the upper half, in network order.
    let (v4, v6, port) = unsafe {
        let v6 = &raw const (*ops).remote_ip6;
        let word = |at: usize| (&raw const (*v6)[at]).read_volatile();
        ((&raw const (*ops).remote_ip4).read_volatile(), [word(0), word(1), word(2), word(3)], (*ops).remote_port)
    };
    let is_ipv4 = ctx.family() == AF_INET as u32;
    let addresses = if is_ipv4 { [Be32::from_raw(v4); 2] } else { ip::from_words(v6).ipv4_keys() };
    (addresses, Be16::from_raw((port >> 16) as u16))
}
