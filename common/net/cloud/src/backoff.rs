//! How long the result of a cloud query is reused before the query is repeated.

use std::time::Duration;

/// Servers that form a cluster look for each other more than once a second, and clouds throttle such clients.
const INTERVAL_MIN: Duration = Duration::from_secs(10);
const INTERVAL_MAX: Duration = Duration::from_secs(200);

/// The interval doubles with each throttled request in a row. `jitter` adds up to half of it, so that the nodes of an
/// account, which share one rate limit, do not retry together.
pub fn interval(throttled_in_a_row: u32, jitter: u8) -> Duration {
    let base = INTERVAL_MIN.saturating_mul(2_u32.saturating_pow(throttled_in_a_row)).min(INTERVAL_MAX);
    base + base * u32::from(jitter) / (2 * u32::from(u8::MAX))
}

/// A random `jitter`; zero if the kernel has no random numbers.
pub fn jitter() -> u8 {
    ring::rand::generate(&ring::rand::SystemRandom::new()).map_or(0, |random| u8::from_ne_bytes(random.expose()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_doubles_up_to_a_limit() {
        let seconds = |jitter| [0, 1, 2, 4, 5, u32::MAX].map(|count| interval(count, jitter).as_secs());
        assert_eq!(seconds(0), [10, 20, 40, 160, 200, 200]);
        assert_eq!(seconds(u8::MAX), [15, 30, 60, 240, 300, 300]);
    }
}
