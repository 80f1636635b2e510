//! Exponential backoff: the delays between attempts double up to a limit.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The default for the longest delay, as a multiple of the first one.
const GROWTH_MAX: u32 = 10;
/// Limits `Retry-After`, so that one mistaken response does not stop the attempts for days.
const REQUESTED_DELAY_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// Delays that grow to ten times the first one.
    pub const fn new(first: Duration) -> Self {
        Self::between(first, first.saturating_mul(GROWTH_MAX))
    }

    pub const fn between(first: Duration, max: Duration) -> Self {
        Self { first, next: first, max }
    }

    /// A new backoff whose delays are `factor` times as long.
    pub fn scaled(&self, factor: u32) -> Self {
        Self::between(self.first * factor, self.max * factor)
    }

    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = (delay * 2).min(self.max);
        delay
    }

    /// From half of [`Self::next_delay`] to all of it, so that the nodes of a cluster do not all return to a recovering
    /// server at once. It is at least what that server has `requested`.
    pub fn next_jittered_delay(&mut self, requested: Option<Duration>) -> Duration {
        let permille = RandomState::new().hash_one(()) % 500 + 500;
        let delay = self.next_delay() * permille as u32 / 1000;
        delay.max(requested.unwrap_or_default().min(REQUESTED_DELAY_MAX))
    }

    /// Starts over after a success.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_delay_doubles_up_to_a_limit_until_reset() {
        let mut backoff = Backoff::new(3 * SECOND);
        let seen: Vec<u64> = (0..6).map(|_| backoff.next_delay().as_secs()).collect();
        assert_eq!(seen, [3, 6, 12, 24, 30, 30]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), 3 * SECOND);
    }

    #[test]
    fn jitter_takes_off_at_most_half() {
        let mut backoff = Backoff::between(SECOND, 30 * SECOND);
        for ceiling in [1, 2, 4, 8, 16, 30, 30].map(Duration::from_secs) {
            assert!((ceiling / 2..=ceiling).contains(&backoff.next_jittered_delay(None)), "{ceiling:?}");
        }
    }

    #[test]
    fn a_requested_delay_is_a_bounded_minimum() {
        let delay = |requested| Backoff::new(SECOND).next_jittered_delay(Some(requested));
        assert_eq!(delay(7 * SECOND), 7 * SECOND);
        assert_eq!(delay(Duration::MAX), REQUESTED_DELAY_MAX);
        assert!(!delay(Duration::ZERO).is_zero());
    }
}
