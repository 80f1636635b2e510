//! Connection attempts that have not succeeded yet, in [`crate::maps::ATTEMPTS`].
//!
//! A SYN puts its instance into a free slot, and any completed handshake with that instance frees the slot. The agent
//! marks what it finds, and takes what it finds marked. So refusals and silence look alike, and are only a reason to probe.
//! While the agent is down, slots stay, and the programs send repeated SYNs elsewhere; see [`Attempt::seems_dead`].

use crate::{Be16, Be32, maps::ATTEMPTS_MAX};

/// From the lowest bit: the instance's address and port, the number of SYNs that were balanced as packets, whether one
/// was refused on this node, and the agent's mark. Zero is a free slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt(pub u64);

impl Attempt {
    const INSTANCE_BITS: u32 = 48;
    /// Counting ends here, so that a flood only reads the slot.
    const PACKETS_MAX: u64 = 0x3ff;
    /// So many SYNs without a completed handshake are hardly bad luck.
    const PACKETS_OF_DEAD: u64 = 16;
    const REFUSED: u64 = 1 << 58;
    const MARK: u64 = 1 << 63;

    #[inline(always)]
    pub const fn to(addr: Be32, port: Be16) -> Self {
        Self(addr.raw() as u64 | (port.raw() as u64) << 32)
    }

    pub const fn addr(self) -> Be32 {
        Be32::from_raw(self.0 as u32)
    }

    pub const fn port(self) -> Be16 {
        Be16::from_raw((self.0 >> 32) as u16)
    }

    /// The slot of what [`Self::to`] has returned, by Fibonacci hashing.
    #[inline(always)]
    pub const fn slot(self) -> u32 {
        (self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - ATTEMPTS_MAX.ilog2())) as u32
    }

    #[inline(always)]
    pub const fn has_same_instance(self, other: Self) -> bool {
        (self.0 ^ other.0) << (64 - Self::INSTANCE_BITS) == 0
    }

    #[inline(always)]
    pub const fn packets(self) -> u64 {
        self.0 >> Self::INSTANCE_BITS & Self::PACKETS_MAX
    }

    #[inline(always)]
    pub const fn is_saturated(self) -> bool {
        self.packets() == Self::PACKETS_MAX
    }

    #[inline(always)]
    pub const fn with_packet(self) -> Self {
        Self(self.0 + (1 << Self::INSTANCE_BITS))
    }

    #[inline(always)]
    pub const fn refused(self) -> Self {
        Self(self.0 | Self::REFUSED)
    }

    /// Whether a repeated SYN should go to another instance. A repetition alone is no reason: the instance's answer may only
    /// be late, and the client would then send its acknowledgement to an instance that expects another.
    #[inline(always)]
    pub const fn seems_dead(self) -> bool {
        self.0 & Self::REFUSED != 0 || self.packets() >= Self::PACKETS_OF_DEAD
    }

    pub const fn marked(self) -> Self {
        Self(self.0 | Self::MARK)
    }
}
