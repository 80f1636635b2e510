//! Chooses the faults of a run, and ends them.

use super::world::World;
use super::{FAULTS_BEGIN, FAULTS_END};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::time::Duration;

/// For each step: about one fault in four seconds.
const PROBABILITY: f64 = 1.0 / 16.0;

pub(super) struct Faults {
    rng: ChaCha8Rng,
}

impl Faults {
    pub fn new(seed: u64) -> Self {
        Self { rng: ChaCha8Rng::seed_from_u64(!seed) }
    }

    /// Returns the regions that have restarted.
    pub fn step(&mut self, world: &mut World) -> Vec<usize> {
        if (FAULTS_BEGIN..FAULTS_END).contains(&world.now()) && self.rng.random_bool(PROBABILITY) {
            self.inject(world);
        }
        world.restart_due()
    }

    fn inject(&mut self, world: &mut World) {
        let until = FAULTS_END.min(world.now() + Duration::from_secs(self.rng.random_range(5..=60)));
        let count = world.len();
        let region = self.rng.random_range(0..world.len());
        match self.rng.random_range(0..10) {
            0 => {
                let sides: Vec<bool> = (0..count).map(|_| self.rng.random()).collect();
                world.cut(until, |one, other| sides[one] != sides[other]);
            }
            1 | 2 => world.cut(until, |one, other| one == region || other == region),
            3 | 4 => {
                let peer = self.rng.random_range(0..count);
                world.cut(until, |one, other| [one, other] == [region, peer] || [other, one] == [region, peer]);
            }
            5 | 6 => world.stop(region, usize::MAX, until),
            7 => world.stop(region, 1, until),
            _ => world.rotate_authority(region),
        }
    }
}
