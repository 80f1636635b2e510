//! A thread's random numbers. They are not secure, but nothing would be gained by predicting them.

use std::cell::Cell;
use std::hash::{BuildHasher, Hasher, RandomState};

/// The golden ratio as a 64-bit fraction; its multiples are distributed evenly.
const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

pub struct Random {
    state: Cell<u64>,
    position: Cell<u64>,
}

impl Random {
    /// Seeded with random bytes from the kernel.
    pub fn new() -> Self {
        let seed = || Cell::new(RandomState::new().build_hasher().finish());
        Self { state: seed(), position: seed() }
    }

    /// SplitMix64.
    pub fn next(&self) -> u64 {
        self.state.update(|state| state.wrapping_add(GOLDEN));
        let mut mixed = self.state.get();
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// The next of a sequence that covers the range evenly at every length.
    pub fn next_round_robin(&self) -> u32 {
        self.position.update(|position| position.wrapping_add(GOLDEN));
        (self.position.get() >> 32) as u32
    }
}
