//! When a flow was last seen, and its state.

/// `seen (24) | state (8)`.
///
/// The time unit is about a quarter of a second (0.2 to 0.33 s): a power of two in jiffies. A stamp is written at most
/// once per unit, unless the state changes, so that the cache lines of busy flows stay clean and shared between CPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp(u32);

impl Stamp {
    const TIME: u32 = 0x00ff_ffff;

    /// Converts `jiffies` into units of 2^`bits` jiffies.
    #[inline(always)]
    pub const fn time(jiffies: u64, bits: u32) -> u32 {
        (jiffies >> (bits & 63)) as u32 & Self::TIME
    }

    /// The unit's size as a power of two, for a kernel whose jiffy lasts `jiffy` nanoseconds.
    pub const fn bits(jiffy: u64) -> u32 {
        const UNIT_MAX: u64 = 333_333_333;
        if jiffy == 0 || jiffy > UNIT_MAX { 0 } else { (UNIT_MAX / jiffy).ilog2() }
    }

    #[inline(always)]
    pub const fn new(seen: u32, state: u8) -> Self {
        Self(seen << 8 | state as u32)
    }

    #[inline(always)]
    pub const fn from_word(word: u32) -> Self {
        Self(word)
    }

    #[inline(always)]
    pub const fn word(self) -> u32 {
        self.0
    }

    #[inline(always)]
    pub const fn seen(self) -> u32 {
        self.0 >> 8
    }

    #[inline(always)]
    pub const fn state(self) -> u8 {
        self.0 as u8
    }

    /// Time units since the flow was last seen. The 24-bit counter wraps after 39 days at the earliest; a flow that was
    /// idle for longer looks recent.
    #[inline(always)]
    pub const fn idle(self, now: u32) -> u32 {
        now.wrapping_sub(self.seen()) & Self::TIME
    }
}
