//! Bounds the work that one stream causes. Changes that wait are merged, so waiting loses nothing.

use crate::limits::BYTES_MAX;
use std::time::Duration;

/// The time between rounds of a busy stream, which is the most that it adds to a small change's delay.
const ROUND_INTERVAL: Duration = Duration::from_millis(40);
/// After a quiet time, the rounds of this long may come at once.
const ROUND_BURST: Duration = Duration::from_secs(1);
const BYTES_PER_SECOND: u64 = 64 << 10;
/// Enough for a region's whole state twice.
const BYTE_BURST: Duration = Duration::from_secs(2 * BYTES_MAX as u64 / BYTES_PER_SECOND);

/// Two token buckets, each kept as the time at which it is full again.
#[derive(Clone, Debug, Default)]
pub struct Pace {
    rounds_full_at: Duration,
    bytes_full_at: Duration,
}

impl Pace {
    /// Counts a round of this many bytes, and returns how long to wait before the next. `now` is monotonic.
    pub fn charge(&mut self, now: Duration, bytes: usize) -> Duration {
        self.rounds_full_at = self.rounds_full_at.max(now) + ROUND_INTERVAL;
        self.bytes_full_at =
            self.bytes_full_at.max(now) + Duration::from_millis(bytes as u64 * 1000 / BYTES_PER_SECOND);
        self.rounds_full_at.saturating_sub(now + ROUND_BURST).max(self.bytes_full_at.saturating_sub(now + BYTE_BURST))
    }

    /// Whether the stream has more bytes than it may have for long.
    pub fn is_throttled(&self, now: Duration) -> bool {
        self.bytes_full_at > now + BYTE_BURST
    }
}
