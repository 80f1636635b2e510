//! State that all workers share, split by key so that they rarely wait for each other.

use parking_lot::{Mutex, MutexGuard};
use std::hash::{BuildHasher, Hash};

pub const SHARDS: usize = 64;

pub struct Sharded<T> {
    shards: Box<[Shard<T>]>,
    hasher: foldhash::fast::RandomState,
}

/// Has its cache lines to itself.
#[derive(Default)]
#[repr(align(128))]
struct Shard<T>(Mutex<T>);

impl<T: Default> Default for Sharded<T> {
    fn default() -> Self {
        Self { shards: (0..SHARDS).map(|_| Shard::default()).collect(), hasher: Default::default() }
    }
}

impl<T> Sharded<T> {
    /// Locks the shard that this key belongs to.
    pub fn lock(&self, key: impl Hash) -> MutexGuard<'_, T> {
        self.shards[self.hasher.hash_one(key) as usize % SHARDS].0.lock()
    }

    /// Visits the shards, and locks one at a time.
    pub fn for_each(&self, mut visit: impl FnMut(&mut T)) {
        for shard in self.shards.iter() {
            visit(&mut shard.0.lock());
        }
    }
}
