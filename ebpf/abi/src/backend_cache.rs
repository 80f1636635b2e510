//! The value of an entry in the backend cache: one word, updated by a single compare-and-exchange.

use crate::{Be16, FLOW_UDP, Stamp};

/// `backend id (20) | state (4) | source port (16) | time (24)`.
///
/// The state is the upper half of a [`Stamp`]'s state; the entry node never sets the lower half. The port is the source
/// port that a local backend sees. It is valid only within the current time unit, so the flow table is consulted once
/// per unit; zero means not looked up yet. For unconnected UDP sockets, the field holds the time since which they have
/// been waiting for a reply.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CachedBackend(u64);

impl CachedBackend {
    pub(crate) const BACKEND: u32 = 0x000f_ffff;

    #[inline(always)]
    pub const fn new(backend: u32, port: Be16, stamp: Stamp) -> Self {
        let named = (backend & Self::BACKEND) as u64 | ((stamp.state() >> 4) as u64) << 20;
        Self(named | (port.raw() as u64) << 24 | (stamp.seen() as u64) << 40)
    }

    #[inline(always)]
    pub const fn from_word(word: u64) -> Self {
        Self(word)
    }

    #[inline(always)]
    pub const fn word(self) -> u64 {
        self.0
    }

    /// Whether the flow was last seen at this time and in this state. The protocol is not compared: the flow's
    /// key implies it.
    #[inline(always)]
    pub const fn has_stamp(self, stamp: Stamp) -> bool {
        const PARTS: u64 = CachedBackend::new(0, Be16::new(0), Stamp::from_word(!(FLOW_UDP as u32))).0;
        (self.0 ^ Self::new(0, Be16::new(0), stamp).0) & PARTS == 0
    }

    /// The backend's id in [`crate::maps::BACKENDS`].
    #[inline(always)]
    pub const fn backend(self) -> u32 {
        self.0 as u32 & Self::BACKEND
    }

    #[inline(always)]
    pub const fn port(self) -> Be16 {
        Be16::from_raw((self.0 >> 24) as u16)
    }

    #[inline(always)]
    pub const fn stamp(self) -> Stamp {
        Stamp::new((self.0 >> 40) as u32, (self.0 >> 16) as u8 & 0xf0)
    }
}
