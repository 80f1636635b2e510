//! Decides which tests cannot run on this machine, and counts them by what they lack.

use super::condition::Speed;
use super::program::Test;
use crate::setup::machine::Missing;
use std::collections::BTreeMap;
use std::fmt;

#[derive(Debug, Default)]
pub(super) struct Skips {
    /// Tests that lack something.
    unable: usize,
    /// Those of them that fail a run of CI.
    pub avoidable: usize,
    /// How many tests lack each thing. A test may lack several.
    by_cause: BTreeMap<String, usize>,
    slow: usize,
}

impl Skips {
    /// Counts the tests that are skipped in a run of this speed, and returns the others.
    pub fn runnable(&mut self, tests: Vec<Test>, speed: Speed, missing: &Missing) -> Vec<Test> {
        let mut runnable = Vec::new();
        for test in tests {
            if test.condition.speed != speed {
                // `slow-tests` does not skip the normal tests; they are not its subject.
                self.slow += usize::from(test.condition.speed == Speed::Slow);
                continue;
            }
            let causes = missing.among(&test.condition.needs);
            if causes.is_empty() {
                runnable.push(test);
                continue;
            }
            self.unable += 1;
            self.avoidable += usize::from(missing.has_avoidable(&test.condition.needs));
            for cause in causes {
                *self.by_cause.entry(cause.to_owned()).or_default() += 1;
            }
        }
        runnable
    }

    pub fn total(&self) -> usize {
        self.unable + self.slow
    }
}

impl fmt::Display for Skips {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.unable > 0 {
            writeln!(f, "skipped {} for what this machine lacks:", self.unable)?;
        }
        for (cause, tests) in &self.by_cause {
            writeln!(f, "  {tests:>4}  {cause}")?;
        }
        if self.slow > 0 {
            writeln!(f, "skipped {} as slow: `cargo xtask slow-tests` runs them", self.slow)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::needs::Need;
    use crate::suite::condition::Condition;

    fn check(speed: Speed) -> (Vec<String>, Skips) {
        let reasons =
            ["needs root", "needs meshctl", "needs ebpf, meshctl", "slow: a minute", "slow: long; needs ebpf"];
        let tests = reasons.map(|reason| Test { name: reason.into(), condition: Condition::parse(reason).unwrap() });
        let missing = Missing::from([(Need::Ebpf, "eBPF: too old"), (Need::Binaries, "no binary")]);
        let mut skips = Skips::default();
        let runnable = skips.runnable(tests.into(), speed, &missing);
        (runnable.into_iter().map(|test| test.name).collect(), skips)
    }

    #[test]
    fn each_test_runs_or_is_counted_once_and_every_cause_is_listed() {
        let (runnable, skips) = check(Speed::Normal);
        assert_eq!(runnable, ["needs root"]);
        assert_eq!(skips.total(), 4);
        assert_eq!(skips.avoidable, 2);
        let expected = "skipped 2 for what this machine lacks:\n     1  eBPF: too old\n     1  no binary\n\
                        skipped 2 as slow: `cargo xtask slow-tests` runs them\n";
        assert_eq!(skips.to_string(), expected);
    }

    #[test]
    fn a_run_of_the_slow_tests_counts_only_those() {
        let (runnable, skips) = check(Speed::Slow);
        assert_eq!(runnable, ["slow: a minute"]);
        assert_eq!(skips.total(), 1);
    }
}
