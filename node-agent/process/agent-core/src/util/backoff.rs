//! Exponential backoff for fetching tokens and secrets. Servers and Vault may be down for hours, with many tasks
//! waiting.

use std::time::Duration;

/// The longest delay, as a multiple of the first one.
const GROWTH_MAX: u32 = 10;

/// Delays that double up to a limit.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    next: Duration,
}

impl Backoff {
    pub fn new(first: Duration) -> Self {
        Self { first, next: first }
    }

    /// A new backoff whose delays are `factor` times as long.
    pub fn scaled(&self, factor: u32) -> Self {
        Self::new(self.first * factor)
    }

    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = (delay * 2).min(self.first * GROWTH_MAX);
        delay
    }

    /// Starts over after a success.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_a_limit_until_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(3));
        let seen: Vec<u64> = (0..6).map(|_| backoff.next_delay().as_secs()).collect();
        assert_eq!(seen, [3, 6, 12, 24, 30, 30]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_secs(3));
    }
}
