//! Recognizes a link that fails and recovers again and again.

use std::collections::VecDeque;
use std::time::Duration;

const FAILURES_MIN: usize = 4;

/// The times of a link's latest failures.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flaps(VecDeque<Duration>);

impl Flaps {
    pub const WINDOW: Duration = Duration::from_secs(5 * 60);

    /// Records that a link that worked has failed.
    pub fn on_failure(&mut self, now: Duration) {
        if self.0.len() == FAILURES_MIN {
            self.0.pop_front();
        }
        self.0.push_back(now);
    }

    pub fn is_flapping(&self, now: Duration) -> bool {
        self.0.len() == FAILURES_MIN && self.0.front().is_some_and(|first| now < *first + Self::WINDOW)
    }
}
