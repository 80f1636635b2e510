//! The service mesh at sockets. Nothing here runs unless [`UPLINK_MESH`] is set, except the lookup
//! of a peer's address, and the end of a handshake.
//!
//! ```text
//! program ─connect─> the mesh proxy's listener ══tunnel══> mesh proxy ─connect─> instance
//! ```
//!
//! | module | on the caller's node | on the instance's node |
//! |---|---|---|
//! | [`connect`], [`redirect`] | choose the destination | |
//! | [`handshakes`] | tells the listener the original destination | tells the instance the caller's address |
//! | [`strict`], [`uplink`] | | refuse connections that no socket of the node has opened |
//!
//! This file has the lookups that they share.

pub mod connect;
pub mod handshakes;
pub mod redirect;
pub mod strict;
mod uplink;

use crate::shared::{
    lookup,
    maps::{MESH_NETNS, MESH_PORTS, MESH_RULES, MESH_SOCKETS, SOCKET_LB_NETNS, UPLINK},
};
use abi::{
    Be16, Be32, MeshPort, MeshPortKey, MeshRuleKey, MeshSocket, UPLINK_MESH, Uplink,
    mesh::{PORT_BITS, PORT_LOCAL, PORT_WILDCARD},
};
use aya_ebpf::{
    bindings::{BPF_SK_STORAGE_GET_F_CREATE, bpf_sock},
    btf_maps::lpm_trie::Key,
    helpers::generated::bpf_sk_storage_get,
};
use core::{mem::MaybeUninit, ptr::null_mut};

/// Whether any port is part of the mesh.
#[inline(always)]
pub fn is_enabled() -> bool {
    UPLINK.get(0).is_some_and(|uplink| uplink.flags & UPLINK_MESH != 0)
}

/// The address of a network namespace whose packets are balanced instead of its sockets
/// (`mesh.sockets = off`).
#[inline(always)]
pub fn packet_netns_address(cookie: u64) -> Option<Be32> {
    // SAFETY: the value is one word, and is copied at once.
    unsafe { MESH_NETNS.get(cookie) }.copied()
}

/// Whether the network namespace is the node's, or that of one of its allocations or containers.
#[inline(always)]
pub fn is_own_netns(cookie: u64) -> bool {
    SOCKET_LB_NETNS.get_ptr(cookie).is_some() || packet_netns_address(cookie).is_some()
}

/// An address and port, with the flags of its entry in [`MESH_PORTS`]. The flags are zero if the
/// port is not in the mesh.
#[derive(Clone, Copy)]
struct Port {
    addr: Be32,
    port: Be16,
    flags: u16,
}

impl Port {
    /// The port at exactly this address.
    #[inline(always)]
    fn at(addr: Be32, port: Be16) -> Self {
        Self { addr, port, flags: entry(addr, port).map_or(0, |entry| entry.flags) }
    }

    /// As [`Self::at`], but follows a host port to the allocation's own.
    #[inline(always)]
    fn behind(addr: Be32, port: Be16) -> Self {
        match entry(addr, port) {
            Some(alias) if !alias.target.is_zero() => Self::at(alias.target, alias.target_port),
            found => Self { addr, port, flags: found.map_or(0, |entry| entry.flags) },
        }
    }

    /// The port that a connection to an address of this node reaches. An instance in the node's own
    /// network may listen at all of the node's addresses.
    #[inline(always)]
    fn local(addr: Be32, port: Be16, uplink: &Uplink) -> Self {
        let exact = Self::at(addr, port);
        if exact.has(PORT_LOCAL) || is_endpoint(addr) { exact } else { Self::at(uplink.addr, port) }
    }

    /// Whether the port has any of these flags.
    #[inline(always)]
    fn has(self, flags: u16) -> bool {
        self.flags & flags != 0
    }

    /// The port number under which this port's rules are stored. It is zero if the entry is for all
    /// ports.
    #[inline(always)]
    fn rule_port(self) -> Be16 {
        if self.has(PORT_WILDCARD) { Be16::default() } else { self.port }
    }

    /// The value of the port's rule of this kind for a subject; see [`abi::mesh::RULE_CALLER`] and
    /// the constants after it.
    #[inline(always)]
    fn rule(self, kind: u16, subject: [u32; 4]) -> Option<u32> {
        // The trie's key is a prefix length followed by a `MeshRuleKey`.
        let bits = 8 * size_of::<MeshRuleKey>() as u32;
        let [a, b, c, d] = subject;
        let words = [bits, self.addr.raw(), self.rule_port().raw() as u32 | (kind as u32) << 16, a, b, c, d];
        let mut key = MaybeUninit::<Key<MeshRuleKey>>::uninit();
        // SAFETY: these are the key's seven words. They are written one by one: the compiler would
        // merge two into a store that is misaligned on the stack, which the verifier rejects.
        let key = unsafe {
            let start: *mut u32 = key.as_mut_ptr().cast();
            let mut i = 0;
            while i < 7 {
                start.add(i).write_volatile(words[i]);
                i += 1;
            }
            key.assume_init_ref()
        };
        MESH_RULES.get(key).copied()
    }
}

/// The most specific entry for an address and port.
#[inline(always)]
fn entry(addr: Be32, port: Be16) -> Option<&'static MeshPort> {
    MESH_PORTS.get(&Key::new(PORT_BITS, MeshPortKey { addr, port, pad: 0 }))
}

/// Whether an allocation of this node has the address. Zero, which stands for IPv6 addresses
/// outside the overlay, would match an empty slot of the endpoints' cache.
#[inline(always)]
fn is_endpoint(addr: Be32) -> bool {
    !addr.is_zero() && lookup::endpoint(addr).is_some()
}

#[inline(always)]
fn is_loopback(addr: Be32) -> bool {
    addr.to_bytes()[0] == 127
}

/// The socket's part in the mesh, if it has one.
#[inline(always)]
pub fn state(socket: *mut bpf_sock) -> Option<&'static mut MeshSocket> {
    storage(socket, 0)
}

/// As [`state`], but creates the storage if it is missing. A new one is all zeroes.
#[inline(always)]
fn create_state(socket: *mut bpf_sock) -> Option<&'static mut MeshSocket> {
    storage(socket, BPF_SK_STORAGE_GET_F_CREATE as u64)
}

#[inline(always)]
fn storage(socket: *mut bpf_sock, flags: u64) -> Option<&'static mut MeshSocket> {
    if socket.is_null() {
        return None;
    }
    let map = (&raw const MESH_SOCKETS).cast_mut().cast();
    // SAFETY: the socket lives as long as the call, and the storage is its own. It is only written
    // while the socket is locked.
    unsafe { bpf_sk_storage_get(map, socket.cast(), null_mut(), flags).cast::<MeshSocket>().as_mut() }
}
