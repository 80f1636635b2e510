//! The flow hash that selects a backend.

use abi::{Be16, Be32, CacheEntry};

/// A hash over the client's address and port, and its original destination.
///
/// It has no secret key and is the same on every node, so a connection whose packets move to another entry
/// node keeps its backend. The original destination is included so that connections from one source port to two
/// addresses spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowHash(u64);

impl FlowHash {
    #[inline(always)]
    pub const fn of(client: Be32, client_port: Be16, original_dst: Be32, original_dst_port: Be16) -> Self {
        let key = CacheEntry::key_of(client, client_port, original_dst_port.get());
        let mixed = key ^ (original_dst.get() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mixed = (mixed ^ mixed >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
        let mixed = (mixed ^ mixed >> 33).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        Self(mixed ^ mixed >> 33)
    }

    /// The hash of an unconnected UDP socket's datagrams to a frontend. Cookies count up from one, so the socket stands
    /// for a client whose address begins with a zero: no flow has it.
    #[inline(always)]
    pub const fn of_socket(cookie: u64, frontend: u16) -> Self {
        Self::of(Be32::new((cookie >> 16) as u32), Be16::new(cookie as u16), Be32::new(0), Be16::new(frontend))
    }

    /// Uses a word that is a hash already.
    #[inline(always)]
    pub(crate) const fn from_hash(word: u64) -> Self {
        Self(word)
    }

    /// A hash over the client's address alone, for services with affinity: the same for every destination.
    #[inline(always)]
    pub const fn of_client(client: Be32) -> Self {
        let none = Be16::new(0);
        Self::of(client, none, Be32::new(0), none)
    }

    /// The hash that selects a slot of a ring.
    #[inline(always)]
    pub const fn slot(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// The hash that selects buckets. Independent of [`Self::slot`].
    #[inline(always)]
    pub const fn bucket(self) -> u32 {
        self.0 as u32
    }

    /// The flow's two buckets in a table whose last index is `mask`. They always differ, unless the table has
    /// only one.
    #[inline(always)]
    pub const fn buckets(self, mask: u32) -> (u32, u32) {
        let first = self.0 as u32 & mask;
        (first, first ^ ((self.0 >> 32) as u32 | 1) & mask)
    }

    /// The tunnel's source port. It depends on the flow, so that networks spread flows over paths and queues (RFC
    /// 8926, section 3.3). There are only 256, because stateful firewalls such as EC2's track a flow for each.
    #[inline(always)]
    pub const fn tunnel_port(self) -> Be16 {
        Be16::new(0xc000 | (self.0 >> 16) as u16 & 0xff)
    }
}
