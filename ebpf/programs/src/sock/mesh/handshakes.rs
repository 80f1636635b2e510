//! Passes what is known about a connecting socket to the other end of its connection, if that is on this node.
//!
//! [`MESH_HANDSHAKES`] has an entry from just before the SYN until the other end is established or the socket closes.
//! Only this program writes it, so an entry proves that a socket of this node is opening exactly this connection.

use super::{Port, create_state, is_endpoint, is_loopback, is_own_netns, state};
use crate::{
    shared::maps::{MESH_HANDSHAKES, UPLINK},
    sock::{socket_lb::LOCALHOST_V6, traffic::Ends},
};
use abi::{
    Handshake, Ip6, MeshSocket,
    mesh::{PORT_LOCAL, ROLE_ACCEPTED, ROLE_INSTANCE, ROLE_NONE, ROLE_PROXY, ROLE_STEERED},
};
use aya_ebpf::{
    bindings::{BPF_ANY, bpf_sock, bpf_sock_ops},
    helpers::bpf_get_netns_cookie,
};

// SAFETY: plain integers: all zeroes is valid.
static NO_STATE: MeshSocket = unsafe { core::mem::zeroed() };

/// Records a handshake that the other end needs to know of. Returns whether it did.
#[inline(never)]
pub fn on_connect(ops: *const bpf_sock_ops, socket: *mut bpf_sock) -> bool {
    let (ends, netns) = (Ends::of_connection(ops), netns(ops));
    let recorded = match state(socket) {
        Some(state) if state.role == ROLE_STEERED && leads_to_listener(&ends, state) => state,
        Some(state) if state.role == ROLE_PROXY && !state.source.is_zero() => state,
        _ if leads_to_local_port(&ends) && is_own_netns(netns) => &NO_STATE,
        _ => return false,
    };
    MESH_HANDSHAKES.insert(key(&ends, netns), recorded, BPF_ANY as u64).is_ok()
}

/// Gives an accepted socket what the connecting one has recorded.
#[inline(never)]
pub fn on_accepted(ops: *const bpf_sock_ops, socket: *mut bpf_sock) -> bool {
    let key = key(&Ends::of_connection(ops).reversed(), netns(ops));
    // SAFETY: copied before it is removed; an entry does not change.
    let Some(recorded) = (unsafe { MESH_HANDSHAKES.get(key) }) else { return false };
    if recorded.role != ROLE_NONE
        && let Some(state) = create_state(socket)
    {
        *state = *recorded;
        state.role = if state.role == ROLE_STEERED { ROLE_ACCEPTED } else { ROLE_INSTANCE };
    }
    MESH_HANDSHAKES.remove(key).is_ok()
}

/// Removes the handshake of a socket that was never accepted.
#[inline(never)]
pub fn on_closed(ops: *const bpf_sock_ops, socket: *mut bpf_sock) -> bool {
    // The socket may connect again, to something else.
    if let Some(state) = state(socket).filter(|state| state.role == ROLE_STEERED) {
        state.role = ROLE_NONE;
    }
    let key = key(&Ends::of_connection(ops), netns(ops));
    // A lookup takes no lock.
    MESH_HANDSHAKES.get_ptr(key).is_some() && MESH_HANDSHAKES.remove(key).is_ok()
}

/// Whether a socket of this node is connecting with these ends, which are not on loopback.
#[inline(always)]
pub fn is_pending(client: &Ends) -> bool {
    MESH_HANDSHAKES.get_ptr(key(client, 0)).is_some()
}

#[inline(always)]
fn leads_to_listener(client: &Ends, state: &MeshSocket) -> bool {
    is_on_loopback(client.remote) && client.remote_port == state.listener_port
}

#[inline(always)]
fn leads_to_local_port(client: &Ends) -> bool {
    let (Some(uplink), addr) = (UPLINK.get(0), client.remote.embedded_ipv4()) else { return false };
    let is_here = addr == uplink.addr
        || addr == uplink.overlay_addr
        || client.remote == client.local
        || is_endpoint(addr)
        || Port::at(addr, client.remote_port).has(PORT_LOCAL);
    is_here && !is_on_loopback(client.remote) && Port::local(addr, client.remote_port, uplink).has(PORT_LOCAL)
}

#[inline(always)]
pub fn is_on_loopback(address: Ip6) -> bool {
    address == LOCALHOST_V6 || address.has_same_prefix(Ip6::MAPPED) && is_loopback(address.embedded_ipv4())
}

/// Every namespace has its own loopback addresses. The other end of any other connection may be in another namespace.
#[inline(always)]
fn key(client: &Ends, netns: u64) -> Handshake {
    Handshake {
        netns: if is_on_loopback(client.remote) { netns } else { 0 },
        client: client.local,
        server: client.remote,
        client_port: client.local_port,
        server_port: client.remote_port,
        pad: 0,
    }
}

#[inline(always)]
fn netns(ops: *const bpf_sock_ops) -> u64 {
    // SAFETY: the helper takes this program type's context, since kernel 5.15.
    unsafe { bpf_get_netns_cookie(ops.cast_mut().cast()) }
}
