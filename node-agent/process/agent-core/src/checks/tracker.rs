//! Turns the results of a check into its status: applies the thresholds, and decides when a failing
//! check restarts its task.

use model::{Check, CheckState, Health, Timestamp};
use std::cmp::Ordering;
use std::time::Duration;

/// Longest output of a check that is reported; the rest is cut off.
pub const CHECK_OUTPUT_BYTES_MAX: usize = 4096;

const NO_STREAK: (Ordering, u32) = (Ordering::Equal, 0);

pub const NO_RESULT_YET: &str = CheckState::NO_RESULT_YET;

/// Each new output of a failing check is a write to the servers' log, and some outputs differ every time. So the pause
/// between two doubles, up to this, which is Consul's `check_update_interval`.
const OUTPUT_PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

/// State of one check of one allocation.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckTracker {
    pub state: CheckState,
    phase: Phase,
    /// Direction and number of consecutive results that differ from the reported health.
    streak: (Ordering, u32),
    failing_since: Option<Timestamp>,
    /// When the output was last replaced without a change of health, and how long it then stays at least.
    output_pause: (Timestamp, Duration),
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
        let mut run = Self::restore(off(now, None));
        if runs {
            run.turn_on(check, now);
        }
        run
    }

    /// Restores a check from what an earlier run of the agent reported.
    pub fn restore(state: CheckState) -> Self {
        let phase = match state.output.as_str() {
            output if output.starts_with(CheckState::NOT_RUNNING) => Phase::Off,
            NO_RESULT_YET => Phase::Unknown,
            _ => Phase::Known,
        };
        Self { state, phase, streak: NO_STREAK, failing_since: None, output_pause: Default::default() }
    }

    /// Adjusts the check to whether its tasks run. When one does not, the check is critical at once: the
    /// instance has to leave the load balancers' maps before the next probe.
    pub fn refresh(&mut self, check: &Check, runs: bool, now: Timestamp) {
        match (runs, self.phase) {
            (true, Phase::Off) => self.turn_on(check, now),
            (false, Phase::Unknown | Phase::Known) => {
                let was_failing = self.phase == Phase::Known && self.state.health != Health::Passing;
                *self = Self::restore(off(now, was_failing.then_some(&self.state.output)));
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

    /// Keeps the output of a failing check current: a task that refused connections at its start may answer 404 by now.
    pub fn update_output(&mut self, now: Timestamp, health: Health, output: &str) {
        let output = bounded(output);
        let (updated_at, pause) = self.output_pause;
        let still_fails = self.phase == Phase::Known && health == self.state.health && health != Health::Passing;
        // A change of health starts over, and so does a clock that was set back.
        let pause = if (self.state.changed_at..=now).contains(&updated_at) { pause } else { Duration::ZERO };
        if still_fails && output != self.state.output && now.since(updated_at) >= pause {
            output.clone_into(&mut self.state.output);
            self.output_pause = (now, (pause * 2).clamp(Duration::from_secs(1), OUTPUT_PAUSE_MAX));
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

/// The state of a check whose tasks do not run. It keeps the last failure, which may be why they were stopped.
fn off(now: Timestamp, failure: Option<&str>) -> CheckState {
    let failure = failure.map(|output| [CheckState::LAST_RESULT, output].concat()).unwrap_or_default();
    let output = bounded(&[CheckState::NOT_RUNNING, &failure].concat()).to_owned();
    CheckState { health: Health::Critical, output, changed_at: now }
}

fn bounded(output: &str) -> &str {
    &output[..output.floor_char_boundary(CHECK_OUTPUT_BYTES_MAX)]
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
    fn a_failing_check_reports_its_new_output_without_changing_its_time() {
        let mut run = CheckTracker::new(&check(), true, at(0));
        run.on_result(&check(), at(1), CRIT, "refused".to_owned());
        run.update_output(at(2), CRIT, "404");
        assert_eq!((run.state.output.as_str(), run.state.changed_at), ("404", at(1)));
        run.on_result(&check(), at(9), PASS, "200".to_owned());
        run.update_output(at(20), PASS, "204");
        assert_eq!(run.state.output, "200", "a passing check costs no writes");
    }

    #[test]
    fn an_output_that_always_differs_is_reported_ever_more_rarely() {
        let mut run = CheckTracker::new(&check(), true, at(0));
        run.on_result(&check(), at(0), CRIT, String::new());
        let is_reported = |secs: &u64| {
            run.update_output(at(*secs), CRIT, &secs.to_string());
            run.state.output == secs.to_string()
        };
        let reported: Vec<u64> = (1..1200).filter(is_reported).collect();
        assert_eq!(reported, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 812, 1112]);
    }

    #[test]
    fn the_last_failure_outlasts_the_task() {
        let output_after = |health| {
            let mut run = CheckTracker::new(&check(), true, at(0));
            run.on_result(&check(), at(1), health, "result".to_owned());
            run.refresh(&check(), false, at(2));
            assert_eq!(CheckTracker::restore(run.state.clone()).phase, Phase::Off);
            run.state.output
        };
        assert_eq!(output_after(CRIT), "not all tasks of the service are running; last result: result");
        assert_eq!(output_after(PASS), "not all tasks of the service are running");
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
