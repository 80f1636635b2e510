//! A rate limit for each of many keys, in bounded memory (the generic cell rate algorithm).

use std::collections::BTreeMap;
use std::time::Duration;

/// Further keys share one allowance.
const KEYS_MAX: usize = 4096;

#[derive(Debug)]
pub struct RateLimiter<K> {
    interval: Duration,
    burst: u32,
    /// When each key has its whole burst again.
    refilled_at: BTreeMap<Option<K>, Duration>,
    swept_at: Duration,
}

impl<K: Ord> RateLimiter<K> {
    pub const fn new(per_second: u32, burst: u32) -> Self {
        let interval = Duration::from_nanos(1_000_000_000 / per_second as u64);
        Self { interval, burst, refilled_at: BTreeMap::new(), swept_at: Duration::ZERO }
    }

    /// Counts one event, unless it would exceed the limit. `now` is the reading of a monotonic clock.
    pub fn allows(&mut self, key: K, now: Duration) -> bool {
        if now >= self.swept_at + Duration::from_secs(1) {
            self.refilled_at.retain(|_, refilled_at| *refilled_at > now);
            self.swept_at = now;
        }
        let key = Some(key);
        let key = if self.refilled_at.len() < KEYS_MAX || self.refilled_at.contains_key(&key) { key } else { None };
        let refilled_at = self.refilled_at.entry(key).or_default();
        let next = now.max(*refilled_at) + self.interval;
        let is_allowed = next <= now + self.interval * self.burst;
        if is_allowed {
            *refilled_at = next;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_has_a_burst_and_a_rate_and_memory_is_bounded() {
        let mut limiter = RateLimiter::new(10, 5);
        let mut allowed = |key, millis| (0..20).filter(|_| limiter.allows(key, Duration::from_millis(millis))).count();
        assert_eq!([allowed(0, 0), allowed(1, 0), allowed(0, 200), allowed(0, 5000)], [5, 5, 2, 5]);
        let strangers = (1..20_000).filter(|key| limiter.allows(*key, Duration::from_secs(5))).count();
        assert_eq!((strangers, limiter.refilled_at.len()), (KEYS_MAX - 1 + 5, KEYS_MAX + 1));
    }
}
