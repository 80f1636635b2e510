//! When an instance is ready again after a crash loop. A job's health counts it only a minute after it serves again.

use std::time::Duration;

/// The checks of a container that keeps crashing may pass for a moment after each start.
const UPTIME_MIN: Duration = Duration::from_secs(10);

/// An instance whose container runs.
#[derive(Clone, Copy, Debug)]
pub struct RunningInstance {
    pub restarts: u32,
    pub uptime: Duration,
    pub passes_checks: bool,
}

impl RunningInstance {
    pub fn is_ready(self) -> bool {
        self.passes_checks && (self.restarts == 0 || self.uptime >= UPTIME_MIN)
    }
}
