//! The simulated network.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand_xoshiro::Xoshiro256PlusPlus;

/// The quality of the network. Even a fault-free one delays messages, and so reorders them.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    pub loss: f64,
    pub duplicates: f64,
    pub delay_max_ms: u64,
    /// Some messages take this much longer, as after a route change.
    pub straggle_max_ms: u64,
}

impl Conditions {
    pub const CALM: Conditions = Conditions { loss: 0.0, duplicates: 0.0, delay_max_ms: 10, straggle_max_ms: 0 };

    /// Nothing is lost, but requests may arrive in another order than they were sent.
    pub const SLOW: Conditions = Conditions { delay_max_ms: 120, ..Conditions::CALM };

    pub fn random(rng: &mut Xoshiro256PlusPlus) -> Conditions {
        Conditions {
            loss: rng.random_range(0.0..0.2),
            duplicates: rng.random_range(0.0..0.1),
            delay_max_ms: rng.random_range(5..60),
            straggle_max_ms: rng.random_range(0..4000),
        }
    }
}

/// Faults of single links, each for one direction.
#[derive(Debug, Default)]
pub struct Links {
    cut: BTreeSet<(u64, u64)>,
    /// Additional delay in milliseconds.
    slow: BTreeMap<(u64, u64), u64>,
}

impl Links {
    /// Cuts the network into two sides, in one or both directions.
    pub fn split(&mut self, side: &BTreeSet<u64>, all: &[u64], both_ways: bool) {
        for from in all.iter().filter(|id| side.contains(id)) {
            for to in all.iter().filter(|id| !side.contains(id)) {
                self.cut(*from, *to, both_ways);
            }
        }
    }

    /// Cuts the link between two servers; others may still reach both.
    pub fn cut(&mut self, from: u64, to: u64, both_ways: bool) {
        self.cut.insert((from, to));
        if both_ways {
            self.cut.insert((to, from));
        }
    }

    pub fn slow_down(&mut self, from: u64, to: u64, by_ms: u64) {
        self.slow.insert((from, to), by_ms);
    }

    pub fn heal(&mut self) {
        *self = Links::default();
    }

    pub fn carries(&self, from: u64, to: u64) -> bool {
        !self.cut.contains(&(from, to))
    }

    pub fn delay(&self, from: u64, to: u64) -> u64 {
        self.slow.get(&(from, to)).copied().unwrap_or_default()
    }
}

/// The delay in milliseconds of each copy of a message. Empty if it is lost.
pub fn arrivals(rng: &mut Xoshiro256PlusPlus, conditions: &Conditions) -> Vec<u64> {
    if rng.random_bool(conditions.loss) {
        return Vec::new();
    }
    let copies = 1 + usize::from(rng.random_bool(conditions.duplicates));
    (0..copies).map(|_| delay(rng, conditions)).collect()
}

fn delay(rng: &mut Xoshiro256PlusPlus, conditions: &Conditions) -> u64 {
    let usual = rng.random_range(1..=conditions.delay_max_ms);
    let straggles = conditions.straggle_max_ms > 0 && rng.random_bool(0.02);
    usual + if straggles { rng.random_range(0..=conditions.straggle_max_ms) } else { 0 }
}
