//! Wall-clock time as a value: nanoseconds since the Unix epoch, the unit of Nomad's JSON.

use std::time::Duration;

/// Clock difference between machines that is considered normal.
pub const CLOCK_SLACK: Duration = Duration::from_secs(60);

/// Nanoseconds since 1970-01-01T00:00:00Z. Zero means "never".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Timestamp(pub u64);

impl Timestamp {
    pub const NEVER: Timestamp = Timestamp(0);

    pub fn from_secs(secs: u64) -> Self {
        Self(secs.saturating_mul(1_000_000_000))
    }

    /// The time from `earlier` to `self`; zero when `earlier` is later.
    pub fn since(self, earlier: Timestamp) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// This time, or `NEVER` if it lies in the future. Such a time was recorded before a clock was set back, so it has
    /// really passed and nothing has to wait for it.
    pub fn unless_future(self, now: Timestamp) -> Self {
        if self > now.plus(CLOCK_SLACK) { Self::NEVER } else { self }
    }

    pub fn minus(self, delay: Duration) -> Self {
        let nanos = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_sub(nanos))
    }

    pub fn plus(self, delay: Duration) -> Self {
        let nanos = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_far_future_times_are_discarded() {
        let now = Timestamp::from_secs(1000);
        let at = Timestamp::from_secs;
        assert_eq!([10, 1000, 1060, 1061].map(|secs| at(secs).unless_future(now)), [at(10), now, at(1060), at(0)]);
    }
}
