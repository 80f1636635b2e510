//! Decides when to start the ingress again.

use backoff::Backoff;
use std::time::Duration;
use tokio::time::Instant;

/// A process that has run for this long is not in a crash loop.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// This many failures in a row are retried after a moment, in which a killed process releases its ports.
const QUICK_RETRIES: u32 = 5;
const QUICK_DELAY: Duration = Duration::from_millis(20);
const CRASH_LOOP: Backoff = Backoff::between(Duration::from_secs(1), Duration::from_secs(5));
const PORT_GRACE_MAX: Duration = Duration::from_secs(60);

/// Counts failures in a row.
#[derive(Debug)]
pub struct RestartDelays {
    failures: u32,
    backoff: Backoff,
}

impl Default for RestartDelays {
    fn default() -> Self {
        Self { failures: 0, backoff: CRASH_LOOP }
    }
}

impl RestartDelays {
    /// Returns the delay before the next attempt.
    pub fn on_failure(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        if self.failures <= QUICK_RETRIES { QUICK_DELAY * self.failures } else { self.backoff.next_delay() }
    }

    /// Returns the delay before the next start.
    pub fn on_exit(&mut self, uptime: Duration) -> Duration {
        if uptime >= STABLE_AFTER {
            *self = Self::default();
        }
        self.on_failure()
    }
}

/// Leaves a port to the program that had it, such as a fabio that is restarting: for as long as that was seen to hold
/// it, up to a minute.
#[derive(Debug, Default)]
pub struct PortGrace {
    /// When the port was first and last seen in use.
    in_use: Option<(Instant, Instant)>,
}

impl PortGrace {
    pub fn may_bind(&mut self, now: Instant, is_in_use: bool) -> bool {
        self.in_use = match self.in_use {
            seen if is_in_use => Some((seen.map_or(now, |(first, _)| first), now)),
            seen => seen.filter(|(first, last)| now - *last < (*last - *first).min(PORT_GRACE_MAX)),
        };
        self.in_use.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_crash_loop_backs_off() {
        let mut backoff = RestartDelays::default();
        let uptimes = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1].map(Duration::from_secs);
        let delays = uptimes.map(|uptime| backoff.on_exit(uptime).as_millis());
        assert_eq!(delays, [20, 40, 60, 80, 100, 1000, 2000, 4000, 5000, 5000, 20, 20]);
    }

    #[test]
    fn a_restarting_program_gets_its_port_back() {
        let mut grace = PortGrace::default();
        let start = Instant::now();
        let mut may_take = |(secs, is_in_use)| grace.may_bind(start + Duration::from_secs(secs), is_in_use);
        let fabio = [(0, true), (500, true), (505, false), (510, true), (569, false), (570, false)];
        assert_eq!(fabio.map(&mut may_take), [false, false, false, false, false, true]);
        assert_eq!([(600, true), (600, false)].map(may_take), [false, true], "a killed ingress that was still exiting");
    }
}
