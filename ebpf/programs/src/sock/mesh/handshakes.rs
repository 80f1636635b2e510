//! Passes what is known about a connecting socket to the other end of its connection, if that is on
//! this node.
//!
//! [`MESH_HANDSHAKES`] has an entry from just before the SYN until the other end is established or
//! the socket closes. Only this program writes it, so an entry proves that a socket of this node is
//! opening exactly this connection.

use super::{Port, create_state, is_endpoint, is_loopback, is_own_netns, state};
use crate::{
    shared::maps::{MESH_HANDSHAKES, UPLINK},
    sock::{socket_lb::LOCALHOST_V6, tuple::SocketTuple},
};
use abi::{
    Handshake, Ip6, MeshSocket,
    mesh::{PORT_LOCAL, ROLE_ACCEPTED, ROLE_INSTANCE, ROLE_NONE, ROLE_PROXY, ROLE_REDIRECTED},
};
use aya_ebpf::{
    bindings::{BPF_ANY, bpf_sock, bpf_sock_ops},
    helpers::bpf_get_netns_cookie,
};

/// The record of a handshake that only has to prove that it is local.
// SAFETY: the type has only integers, so all zeroes is valid.
static NO_STATE: MeshSocket = unsafe { core::mem::zeroed() };

/// Records a handshake that the other end needs to know of, just before its SYN. Returns whether it
/// did.
#[inline(never)]
pub fn on_connect(ops: *const bpf_sock_ops, socket: *mut bpf_sock) -> bool {
    let tuple = SocketTuple::of_connection(ops);
    let netns = netns(ops);
    let recorded = match state(socket) {
        // The proxy's listener needs the original destination.
        Some(state) if state.role == ROLE_REDIRECTED && leads_to_listener(&tuple, state) => state,
        // An instance needs the address of the caller for which the proxy connects.
        Some(state) if state.role == ROLE_PROXY && !state.source.is_zero() => state,
        // A strict port needs proof that the connection comes from this node.
        _ if leads_to_local_port(&tuple) && is_own_netns(netns) => &NO_STATE,
        _ => return false,
    };
    MESH_HANDSHAKES.insert(key(&tuple, netns), recorded, BPF_ANY as u64).is_ok()
}

/// Gives an accepted socket what the connecting one has recorded, and removes the record. Returns
/// whether there was one.
#[inline(never)]
pub fn on_accepted(ops: *const bpf_sock_ops, socket: *mut bpf_sock) -> bool {
    let key = key(&SocketTuple::of_connection(ops).reversed(), netns(ops));
    // SAFETY: the value is copied before it is removed; an entry does not change.
    let Some(recorded) = (unsafe { MESH_HANDSHAKES.get(key) }) else { return false };
    if recorded.role != ROLE_NONE
        && let Some(state) = create_state(socket)
    {
        *state = *recorded;
        state.role = if state.role == ROLE_REDIRECTED { ROLE_ACCEPTED } else { ROLE_INSTANCE };
    }
    MESH_HANDSHAKES.remove(key).is_ok()
}

/// Removes the handshake of a socket that closes without having been accepted. Returns whether
/// there was one.
#[inline(never)]
pub fn on_closed(ops: *const bpf_sock_ops, socket: *mut bpf_sock) -> bool {
    // The socket may connect again, to something else.
    if let Some(state) = state(socket).filter(|state| state.role == ROLE_REDIRECTED) {
        state.role = ROLE_NONE;
    }
    let key = key(&SocketTuple::of_connection(ops), netns(ops));
    // Most sockets have no entry. A lookup finds that out without the lock that a removal takes.
    MESH_HANDSHAKES.get_ptr(key).is_some() && MESH_HANDSHAKES.remove(key).is_ok()
}

/// Whether a socket of this node is opening this connection, which must not be on loopback.
#[inline(always)]
pub fn is_pending(client: &SocketTuple) -> bool {
    MESH_HANDSHAKES.get_ptr(key(client, 0)).is_some()
}

/// Whether a redirected socket is connecting to the listener that the `connect` hook chose for it.
#[inline(always)]
fn leads_to_listener(client: &SocketTuple, state: &MeshSocket) -> bool {
    is_on_loopback(client.remote) && client.remote_port == state.listener_port
}

/// Whether the connection goes to a port of this node that is part of the mesh.
#[inline(always)]
fn leads_to_local_port(client: &SocketTuple) -> bool {
    let uplink = UPLINK.get(0);
    let addr = client.remote.embedded_ipv4();
    let Some(uplink) = uplink else { return false };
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

/// The key of a connection's handshake. It includes the network namespace only for loopback
/// addresses, which every namespace has. The other end of any other connection may be in another
/// namespace.
#[inline(always)]
fn key(client: &SocketTuple, netns: u64) -> Handshake {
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
