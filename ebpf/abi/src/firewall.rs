//! Which clients may open a connection: to the node's ports, by its own firewall, and to an instance's own address, by
//! the service's allowlist.
//!
//! [`crate::maps::FIREWALL`] has three kinds of entries, which differ in their [`crate::Source::frontend`]:
//!
//! ```text
//! node's address, protocol, family, prefix of ports ──> DENY, ALLOW, or the number of a list; without an entry DENY
//! instance's address, prefix of ports ────────────────> the same; without an entry ALLOW
//! number of a list, prefix of clients ────────────────> DENY or ALLOW; without an entry DENY
//! ```

use crate::{Be16, Be32, VipKey};

pub const DENY: u32 = 0;
pub const ALLOW: u32 = 1;
/// The number of the list of the nodes' addresses, which every allowlist admits.
pub const NODES: u32 = 2;
/// The prefix length of an entry for all ports of an address.
pub const ADDRESS_BITS: u8 = 48;
/// The prefix length of an entry for all clients in a list.
pub const LIST_BITS: u8 = 64;
/// Takes the protocol's place in the keys of instances.
pub const INSTANCE: u8 = 255;

/// The beginning of the key of a port. The port comes last, so that a prefix is a range of ports.
#[inline(always)]
pub const fn port_key(at: &VipKey, is_ipv6: bool) -> u64 {
    at.addr.raw() as u64 | (at.proto as u64) << 32 | (is_ipv6 as u64) << 40 | (at.port.raw() as u64) << 48
}

#[inline(always)]
pub const fn instance_key(addr: Be32, port: Be16) -> u64 {
    port_key(&VipKey { addr, port, proto: INSTANCE, pad: 0 }, false)
}

/// The beginning of the keys of a list's clients. Its protocol is zero, so it is no port's.
#[inline(always)]
pub const fn list_key(list: u32) -> u64 {
    list as u64
}

/// The protocol in the beginning of a key.
pub const fn protocol_of(key: u64) -> u8 {
    (key >> 32) as u8
}
