//! A counting limit for each key, such as a peer address or a node.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;

/// Limits how many permits each key holds at a time. Clones share the counts.
#[derive(Clone)]
pub struct KeyedLimit<K = IpAddr> {
    counts: Arc<Mutex<HashMap<K, usize>>>,
    per_key_max: usize,
}

/// Dropping it returns the permit.
pub struct Permit<K: Eq + Hash = IpAddr> {
    counts: Arc<Mutex<HashMap<K, usize>>>,
    key: K,
}

impl<K: Copy + Eq + Hash> KeyedLimit<K> {
    pub fn new(per_key_max: usize) -> Self {
        Self { counts: Arc::default(), per_key_max }
    }

    /// `None` if the key is at its limit.
    pub fn try_acquire(&self, key: K) -> Option<Permit<K>> {
        let mut counts = self.counts.lock();
        let count = counts.get(&key).copied().unwrap_or(0);
        if count >= self.per_key_max {
            return None;
        }
        counts.insert(key, count + 1);
        Some(Permit { counts: Arc::clone(&self.counts), key })
    }
}

impl<K: Eq + Hash> Drop for Permit<K> {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_limited_per_key_and_returned() {
        let limit = KeyedLimit::new(2);
        let key = |last| IpAddr::from([10, 0, 0, last]);
        let first = limit.try_acquire(key(1)).unwrap();
        let _second = limit.try_acquire(key(1)).unwrap();
        assert!(limit.try_acquire(key(1)).is_none());
        let _other = limit.try_acquire(key(2)).unwrap();
        drop(first);
        assert!(limit.try_acquire(key(1)).is_some());
    }
}
