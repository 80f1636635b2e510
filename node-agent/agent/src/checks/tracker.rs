//! Turns the results of a check into its status: applies the thresholds, and decides when a failing
//! check restarts its task.

use model::{Check, CheckState, Health, Timestamp};
use std::cmp::Ordering;
use std::time::Duration;

/// Longest output of a check that is reported; the rest is cut off.
pub const CHECK_OUTPUT_BYTES_MAX: usize = 4096;

const NO_STREAK: (Ordering, u32) = (Ordering::Equal, 0);

// These outputs are stored, and identify the phase when a check is restored.
const NO_RESULT_YET: &str = "no result yet";
const NOT_RUNNING: &str = "not all tasks of the service are running";

/// State of one check of one allocation.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckTracker {
    pub state: CheckState,
    phase: Phase,
    /// Direction and number of consecutive results that differ from the reported health.
    streak: (Ordering, u32),
    failing_since: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Not all tasks that the check watches are running.
    Off,
    /// The tasks run, but there is no result yet.
    Unknown,
    Known,
}

impl CheckTracker {
    pub fn new(check: &Check, runs: bool, now: Timestamp) -> Self {
        let mut run = Self { state: off(now), phase: Phase::Off, streak: NO_STREAK, failing_since: None };
        if runs {
            run.turn_on(check, now);
        }
        run
    }

    /// Restores a check from what an earlier run of the agent reported.
    pub fn restore(state: CheckState) -> Self {
        let phase = match state.output.as_str() {
            NOT_RUNNING => Phase::Off,
            NO_RESULT_YET => Phase::Unknown,
            _ => Phase::Known,
        };
        Self { state, phase, streak: NO_STREAK, failing_since: None }
    }

    /// Adjusts the check to whether its tasks run. When one does not, the check is critical at once: the
    /// instance has to leave the load balancers' maps before the next probe.
    pub fn refresh(&mut self, check: &Check, runs: bool, now: Timestamp) {
        match (runs, self.phase) {
            (true, Phase::Off) => self.turn_on(check, now),
            (false, Phase::Unknown | Phase::Known) => {
                *self = Self { state: off(now), phase: Phase::Off, streak: NO_STREAK, failing_since: None };
            }
            _ => {}
        }
    }

    fn turn_on(&mut self, check: &Check, now: Timestamp) {
        let health = check.initial.unwrap_or(Health::Critical);
        self.phase = Phase::Unknown;
        self.state = CheckState { health, output: NO_RESULT_YET.to_owned(), changed_at: now };
    }

    /// Applies a result. The reported state changes only with the health, and with the first result.
    pub fn on_result(&mut self, check: &Check, now: Timestamp, health: Health, mut output: String) {
        let first = std::mem::replace(&mut self.phase, Phase::Known) == Phase::Unknown;
        let trend = health.cmp(&self.state.health);
        let needed = match trend {
            Ordering::Less => check.successes_before_passing.max(1),
            Ordering::Equal => 0,
            Ordering::Greater => check.failures_before_critical.max(1),
        };
        self.streak = match self.streak {
            _ if trend == Ordering::Equal => NO_STREAK,
            (before, count) if before == trend => (trend, count.saturating_add(1)),
            _ => (trend, 1),
        };
        let changes = needed > 0 && self.streak.1 >= needed;
        let warns = !changes && self.reaches_warning_threshold(check, health);
        if changes || warns || (first && needed == 0) {
            output.truncate(output.floor_char_boundary(CHECK_OUTPUT_BYTES_MAX));
            let health = if warns { Health::Warning } else { health };
            self.state = CheckState { health, output, changed_at: now };
        }
        if changes {
            self.streak = NO_STREAK;
        }
    }

    fn reaches_warning_threshold(&self, check: &Check, health: Health) -> bool {
        let threshold = check.failures_before_warning;
        let fails = health == Health::Critical && self.state.health == Health::Passing;
        fails && threshold > 0 && self.streak.1 >= threshold
    }

    /// Returns for how long the check has failed, if that is long enough since the start of its task to
    /// restart it.
    ///
    /// Nomad's `limit` counts results at the check's interval. Failing checks are probed more often here,
    /// so the limit is converted to time.
    pub fn restart_due(&mut self, check: &Check, now: Timestamp, started_at: Timestamp) -> Option<Duration> {
        let policy = check.restart?;
        let failing = match self.state.health {
            Health::Passing => false,
            Health::Warning => !policy.ignore_warnings,
            Health::Critical => true,
        };
        if !failing || self.phase != Phase::Known || now.since(started_at) < policy.grace {
            self.failing_since = None;
            return None;
        }
        let since = *self.failing_since.get_or_insert(now);
        let threshold = check.interval.saturating_mul(policy.limit.saturating_sub(1));
        let failed_for = now.since(since);
        (policy.limit > 0 && failed_for >= threshold).then(|| {
            self.failing_since = None;
            failed_for
        })
    }
}

fn off(now: Timestamp) -> CheckState {
    CheckState { health: Health::Critical, output: NOT_RUNNING.to_owned(), changed_at: now }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{CheckKind, CheckRestart};

    const PASS: Health = Health::Passing;
    const WARN: Health = Health::Warning;
    const CRIT: Health = Health::Critical;

    fn check() -> Check {
        Check::named("alive", CheckKind::Tcp, Duration::from_secs(10), Duration::from_secs(1))
    }

    fn at(secs: u64) -> Timestamp {
        Timestamp::from_secs(1_000 + secs)
    }

    fn healths(check: &Check, results: &[Health]) -> Vec<Health> {
        let mut run = CheckTracker::new(check, true, at(0));
        let after = |(number, health): (usize, &Health)| {
            run.on_result(check, at(number as u64), *health, "result".to_owned());
            run.state.health
        };
        results.iter().enumerate().map(after).collect()
    }

    #[test]
    fn without_thresholds_every_result_counts() {
        assert_eq!(healths(&check(), &[PASS, CRIT, WARN, PASS]), [PASS, CRIT, WARN, PASS]);
    }

    #[test]
    fn thresholds_require_consecutive_results() {
        let slow = Check { successes_before_passing: 3, failures_before_critical: 3, ..check() };
        assert_eq!(healths(&slow, &[PASS, PASS, CRIT, PASS, PASS, PASS]), [CRIT, CRIT, CRIT, CRIT, CRIT, PASS]);
        let up = [PASS, PASS, PASS];
        assert_eq!(
            healths(&slow, &[&up[..], &[CRIT, CRIT, PASS, CRIT, CRIT, CRIT]].concat())[3..],
            [PASS, PASS, PASS, PASS, PASS, CRIT]
        );
    }

    #[test]
    fn failing_check_warns_before_it_is_critical() {
        let gentle =
            Check { successes_before_passing: 2, failures_before_critical: 4, failures_before_warning: 2, ..check() };
        let up = [PASS, PASS];
        let after = |results: &[Health]| healths(&gentle, &[&up[..], results].concat()).split_off(2);
        assert_eq!(after(&[CRIT, CRIT, CRIT, CRIT]), [PASS, WARN, WARN, CRIT]);
        assert_eq!(after(&[CRIT, CRIT, PASS, CRIT, PASS, PASS]), [PASS, WARN, WARN, WARN, WARN, PASS]);
        assert_eq!(after(&[CRIT, CRIT, WARN, CRIT, CRIT, CRIT, CRIT]), [PASS, WARN, WARN, WARN, WARN, WARN, CRIT]);
    }

    #[test]
    fn the_initial_status_holds_until_the_first_result() {
        let hopeful = Check { initial: Some(PASS), ..check() };
        let mut run = CheckTracker::new(&hopeful, true, at(0));
        assert_eq!(run.state.health, PASS);
        run.on_result(&hopeful, at(1), CRIT, "refused".to_owned());
        assert_eq!((run.state.health, run.state.output.as_str()), (CRIT, "refused"));
        run.refresh(&hopeful, false, at(2));
        assert_eq!(run.state.health, CRIT);
        run.refresh(&hopeful, true, at(3));
        assert_eq!(run.state.health, PASS);
    }

    #[test]
    fn failures_restart_after_grace_and_limit() {
        let policy = CheckRestart { limit: 3, grace: Duration::from_secs(30), ignore_warnings: true };
        let restarting = Check { restart: Some(policy), ..check() };
        let mut run = CheckTracker::new(&restarting, true, at(0));
        let mut wants = |secs: u64, health| {
            run.on_result(&restarting, at(secs), health, String::new());
            run.restart_due(&restarting, at(secs), at(0)).is_some()
        };
        let failing: Vec<bool> = [10, 29, 31, 41, 50].map(|secs| wants(secs, CRIT)).into();
        assert_eq!(failing, [false; 5], "the grace ends at 30 s, and the limit is two intervals later");
        assert!(wants(51, CRIT));
        assert!(!wants(52, CRIT), "the count starts over");
        assert!(!wants(60, WARN) && !wants(100, WARN), "an ignored warning resets the count");
        assert!(!wants(101, CRIT));
    }
}
