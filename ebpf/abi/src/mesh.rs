//! Constants of the service mesh's maps: which connections the socket hooks redirect to the mesh proxy, and which
//! ones a strict port accepts.

use core::ops::RangeInclusive;

/// The ports at which the mesh proxy listens on loopback. IANA assigns them to nobody, and they are privileged.
pub const LISTENER_PORTS: RangeInclusive<u16> = 225..=241;
/// The socket filter of those listeners, which is an object of its own.
pub const SYN_FILTER: &str = "hold_syn";
/// Its ring buffer of [`HeldSyn`].
pub const HELD_SYNS: &str = "held_syns";
/// Room for about 4,000 records.
pub const HELD_SYNS_BYTES: usize = 512 << 10;
/// The priority of a SYN that the mesh proxy sends again, and that the filter therefore lets pass.
pub const RELEASED_PRIORITY: u32 = 0x6d65_0000;

/// A SYN that the filter has kept from a listener.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct HeldSyn {
    /// The listener's socket cookie.
    pub listener: [u8; 8],
    /// The packet's first bytes: an IPv6 header, or an IPv4 header and whatever follows it.
    pub ip: [u8; 40],
    /// The TCP header with its options, and zeroes after it.
    pub tcp: [u8; 64],
}

/// [`MeshPort::flags`](crate::MeshPort::flags): the port is on another node, and connections to it take a tunnel.
pub const PORT_TUNNEL: u16 = 1;
/// The port is on this node, and [`crate::maps::MESH_RULES`] says who may connect.
pub const PORT_LOCAL: u16 = 2;
/// No connection between nodes may be plain.
pub const PORT_STRICT: u16 = 4;
/// The mesh proxy routes or authorizes every connection, also on one node.
pub const PORT_NEEDS_PROXY: u16 = 8;
/// The address is a service's virtual address, and no instance's.
pub const PORT_VIRTUAL: u16 = 16;
/// Clients outside the cluster may connect although the port is strict.
pub const PORT_PUBLIC: u16 = 32;
/// The entry is for all ports of an address; its rules have port zero.
pub const PORT_WILDCARD: u16 = 64;
/// The service declares HTTP, so the mesh proxy counts the requests to its virtual address.
pub const PORT_HTTP: u16 = 128;
/// Intentions are only audited, also those of `mesh.intentions = "enforce"`.
pub const PORT_AUDITED: u16 = 256;

/// [`MeshRuleKey::kind`](crate::MeshRuleKey::kind): the verdict for an allocation of this node, whose address is the
/// first word of the subject. Without an entry, it may connect.
pub const RULE_CALLER: u16 = 0;
/// Some caller may be denied, so the mesh proxy has to identify those without an address of their own. No subject.
pub const RULE_RESTRICTED: u16 = 1;
/// A tag publishes the port at the kernel port in the first word of the subject.
pub const RULE_PUBLISHED: u16 = 2;
/// `mesh.allow` lists the range in the subject. IPv4 addresses are in IPv4-mapped form.
pub const RULE_SOURCE: u16 = 3;
/// Length in bits of a rule's key without its subject.
pub const RULE_BITS: u32 = 64;
/// Length in bits of a port's key.
pub const PORT_BITS: u32 = 48;

/// The values of [`crate::maps::MESH_RULES`].
pub const VERDICT_ALLOW: u32 = 0;
pub const VERDICT_DENY: u32 = 1;
/// Allowed, and counted as one that would be denied.
pub const VERDICT_AUDIT: u32 = 2;

/// [`MeshSocket::role`](crate::MeshSocket::role): the socket has no part in the mesh.
pub const ROLE_NONE: u32 = 0;
/// A program's socket that was connected to a listener instead of its original destination.
pub const ROLE_REDIRECTED: u32 = 1;
/// A listener of the mesh proxy.
pub const ROLE_LISTENER: u32 = 2;
/// The mesh proxy's end of a redirected connection.
pub const ROLE_ACCEPTED: u32 = 3;
/// A socket with which the mesh proxy connects.
pub const ROLE_PROXY: u32 = 4;
/// An instance's end of a connection that the mesh proxy has opened for a caller.
pub const ROLE_INSTANCE: u32 = 5;
