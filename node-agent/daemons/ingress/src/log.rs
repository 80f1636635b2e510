//! Rate-limited logging, for failures that a remote peer can trigger at will.
//!
//! A daemon's log file is not rotated, so a lasting failure must not fill the disk. Each place in the code has its own
//! limit, so a flood of one kind of failure does not hide another kind.

use parking_lot::Mutex;
use std::fmt;
use std::time::{Duration, Instant};

/// The pause after a first line. It doubles with each further line for as long as the failure keeps occurring.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Like `daemon::log_warning!`, but rate-limited for each call site. A suppressed line is counted, and is not formatted.
#[macro_export]
macro_rules! log_failure {
    ($($args:tt)*) => {{
        static LIMIT: $crate::log::LogLimit = $crate::log::LogLimit::new();
        LIMIT.log(format_args!($($args)*));
    }};
}

/// The rate limit of one call site, which all threads share. It is `None` until the first line.
#[derive(Default)]
pub struct LogLimit(Mutex<Option<Pause>>);

/// The time after a line in which further lines are suppressed.
struct Pause {
    since: Instant,
    length: Duration,
    suppressed: u64,
}

impl LogLimit {
    pub const fn new() -> Self {
        Self(Mutex::new(None))
    }

    #[cold]
    pub fn log(&self, message: fmt::Arguments<'_>) {
        match self.admit(Instant::now()) {
            None => {}
            Some(0) => ::daemon::log_warning!("{message}"),
            Some(suppressed) => ::daemon::log_warning!("{message} (similar lines suppressed: {suppressed})"),
        }
    }

    /// Returns `None` if the line is suppressed, and otherwise the number of lines suppressed since the previous one.
    fn admit(&self, now: Instant) -> Option<u64> {
        let mut pause = self.0.lock();
        let mut length = PAUSE_MIN;
        let mut suppressed = 0;
        if let Some(previous) = &mut *pause {
            let elapsed = now.saturating_duration_since(previous.since);
            if elapsed < previous.length {
                previous.suppressed += 1;
                return None;
            }
            // After a quiet period the failure is news again, and starts over with the shortest pause.
            if elapsed < 2 * previous.length {
                length = PAUSE_MAX.min(2 * previous.length);
            }
            suppressed = previous.suppressed;
        }
        *pause = Some(Pause { since: now, length, suppressed: 0 });
        Some(suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_failure_is_logged_ever_more_rarely_and_every_occurrence_is_counted() {
        let limit = LogLimit::new();
        let start = Instant::now();
        let mut lines = Vec::new();
        for second in 0..24 * 3600 {
            if let Some(suppressed) = limit.admit(start + Duration::from_secs(second)) {
                lines.push((second, suppressed));
            }
        }
        assert_eq!(lines[..4], [(0, 0), (10, 9), (30, 19), (70, 39)]);
        assert_eq!(lines.len(), 32);
    }

    #[test]
    fn the_pause_starts_over_after_a_quiet_period() {
        let limit = LogLimit::new();
        let start = Instant::now();
        let admitted = [0, 10, 29, 1000, 1009, 1010].map(|second| limit.admit(start + Duration::from_secs(second)));
        assert_eq!(admitted, [Some(0), Some(0), None, Some(1), None, Some(1)]);
    }
}
