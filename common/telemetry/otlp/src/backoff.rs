//! The delays between attempts: exponential, with jitter, so that the nodes of a cluster do not all return to a
//! recovering collector at once.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

const DELAY_MAX: Duration = Duration::from_secs(30);
/// Limits `Retry-After`, so that one mistaken response does not stop the export for days.
const REQUESTED_DELAY_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    next: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::starting_at(Duration::from_secs(1))
    }
}

impl Backoff {
    pub fn starting_at(first: Duration) -> Self {
        Self { next: first }
    }

    /// How long to wait after another failure. It is at least what the collector has `requested`.
    pub fn delay(&mut self, requested: Option<Duration>) -> Duration {
        let permille = RandomState::new().hash_one(()) % 500 + 500;
        let delay = self.next * permille as u32 / 1000;
        self.next = (self.next * 2).min(DELAY_MAX);
        delay.max(requested.unwrap_or_default().min(REQUESTED_DELAY_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_a_limit() {
        let mut backoff = Backoff::default();
        for ceiling in [1, 2, 4, 8, 16, 30, 30].map(Duration::from_secs) {
            assert!((ceiling / 2..=ceiling).contains(&backoff.delay(None)), "{ceiling:?}");
        }
    }

    #[test]
    fn a_requested_delay_is_a_bounded_minimum() {
        assert_eq!(Backoff::default().delay(Some(Duration::from_secs(7))), Duration::from_secs(7));
        assert_eq!(Backoff::default().delay(Some(Duration::MAX)), REQUESTED_DELAY_MAX);
        assert!(!Backoff::default().delay(Some(Duration::ZERO)).is_zero());
    }
}
