//! Judges what the clients saw during each event, and prints it as a table.

use super::Path;
use super::posts::Counts;
use anyhow::{Result, ensure};
use std::fmt;
use std::time::Duration;

/// The outcome of all events.
pub struct Report {
    pub(super) title: String,
    pub(super) paths: [Path; 2],
    pub(super) rows: Vec<Row>,
}

pub(super) struct Row {
    pub event: &'static str,
    pub took: Duration,
    /// In the order of the paths.
    pub outcomes: [EventReport; 2],
}

/// What one path did during one event.
#[derive(Debug, Default)]
pub struct EventReport {
    pub sent: u64,
    pub failed: u64,
    pub first_error: Option<String>,
    /// How the requests were distributed, if the event checks that.
    pub remark: String,
    misses_target: bool,
}

impl Report {
    /// Fails with the table if a target was missed.
    pub fn check(self) -> Result<Report> {
        ensure!(self.is_met(), "a target was missed:\n{self}");
        Ok(self)
    }

    /// Each outcome with its event, the event's duration and the path.
    pub fn outcomes(&self) -> impl Iterator<Item = (&str, Duration, &str, &EventReport)> {
        self.rows.iter().flat_map(|row| {
            self.paths.into_iter().zip(&row.outcomes).map(|(path, outcome)| (row.event, row.took, path.name(), outcome))
        })
    }

    pub fn is_met(&self) -> bool {
        self.rows.iter().flat_map(|row| &row.outcomes).all(EventReport::is_met)
    }
}

impl EventReport {
    pub(super) fn add(&mut self, counts: &Counts) {
        self.sent += counts.sent;
        self.failed += counts.failed;
        self.first_error = self.first_error.take().or_else(|| counts.first_error.clone());
    }

    /// Judges a sample of the answers of `instances` instances, of which each has to give half of its share.
    pub(super) fn check_shares(&mut self, sample: &Counts, instances: usize) {
        let mut counts: Vec<u64> = sample.answered.values().copied().collect();
        counts.sort_unstable_by(|a, b| b.cmp(a));
        counts.resize(instances.max(counts.len()), 0);
        self.misses_target = counts.iter().any(|count| count * 2 * (instances as u64) < sample.sent);
        self.remark = format!("by instance {}", counts.iter().map(u64::to_string).collect::<Vec<_>>().join("/"));
    }

    /// Judges the requests that reached a failing instance after its check had failed: at most one on each connection that
    /// was open then, which are those with numbers below `first_new`.
    pub(super) fn check_failing(&mut self, before: &Counts, after: &Counts, first_new: u64) {
        self.misses_target = after.of_failing.iter().any(|(connection, count)| *count > 1 || *connection >= first_new);
        let [early, late] = [before, after].map(|counts| counts.of_failing.values().sum::<u64>());
        let connections = after.of_failing.len();
        self.remark = format!("it got {early}, then {late} on {connections} connections");
    }

    pub fn misses_target(&self) -> bool {
        self.misses_target
    }

    fn is_met(&self) -> bool {
        self.sent > 0 && self.failed == 0 && !self.misses_target
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.title)?;
        writeln!(f, "event                       took  path             sent  per s  failed  target")?;
        for Row { event, took, outcomes } in &self.rows {
            let labels = [format!("{event:<24}{:>6.1} s", took.as_secs_f64()), String::new()];
            for ((label, path), outcome) in labels.iter().zip(self.paths).zip(outcomes) {
                let EventReport { sent, failed, remark, first_error, .. } = outcome;
                let verdict = if outcome.is_met() { "met" } else { "MISSED" };
                let error = first_error.iter().map(|error| format!(" first error: {error}")).collect::<String>();
                let path = path.name();
                let rate = *sent as f64 / took.as_secs_f64();
                let line =
                    format!("{label:<32}  {path:<14}{sent:>7}{rate:>7.0}{failed:>8}  {verdict:<7}{remark}{error}");
                writeln!(f, "{}", line.trim_end())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_instance_has_to_give_half_of_its_share() {
        let misses = |counts: &[u64]| {
            let answered = counts.iter().enumerate().map(|(id, count)| (id.to_string(), *count)).collect();
            let mut outcome = EventReport::default();
            outcome.check_shares(&Counts { sent: counts.iter().sum(), answered, ..Counts::default() }, 3);
            outcome.misses_target
        };
        assert_eq!([&[40, 10, 10][..], &[41, 10, 9], &[30, 30]].map(misses), [false, true, true]);
    }

    #[test]
    fn a_failing_instance_may_get_one_request_on_each_open_connection() {
        let misses = |of_failing: &[(u64, u64)]| {
            let after = Counts { of_failing: of_failing.iter().copied().collect(), ..Counts::default() };
            let mut outcome = EventReport::default();
            outcome.check_failing(&Counts::default(), &after, 5);
            outcome.misses_target
        };
        assert_eq!([&[(1, 1), (4, 1)][..], &[(1, 2)], &[(5, 1)]].map(misses), [false, true, true]);
    }
}
