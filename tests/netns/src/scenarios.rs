//! Scenarios that share one lab. Each runs whatever became of those before it, and the test fails with all failures.
//! `SCENARIO=word` runs only those whose name contains the word.

use anyhow::{Result, anyhow, ensure};
use parking_lot::Mutex;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Instant;

/// A name, and what runs in the lab.
pub type Scenario<Lab> = (&'static str, fn(&Lab) -> Result<()>);

/// Runs the scenarios of one test. The test ends with [`Scenarios::finish`].
pub struct Scenarios {
    filter: String,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    passed: usize,
    skipped: Vec<String>,
    failures: Vec<String>,
}

impl Scenarios {
    pub fn from_env() -> Self {
        Self::matching(&std::env::var("SCENARIO").unwrap_or_default())
    }

    fn matching(filter: &str) -> Self {
        Self { filter: filter.to_owned(), results: Mutex::default() }
    }

    pub fn run(&self, name: &str, scenario: impl FnOnce() -> Result<()>) {
        if !name.contains(&self.filter) {
            println!("{name}: skipped");
            self.results.lock().skipped.push(name.to_owned());
            return;
        }
        let began = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(scenario)).unwrap_or_else(|_| Err(anyhow!("panicked")));
        println!("{name}: {} in {:.0?}", if result.is_ok() { "passed" } else { "failed" }, began.elapsed());
        match result {
            Ok(()) => self.results.lock().passed += 1,
            Err(error) => self.add_failure(name, &error),
        }
    }

    /// Runs scenarios at the same time.
    pub fn run_together<Lab: Sync>(&self, lab: &Lab, scenarios: &[Scenario<Lab>]) {
        std::thread::scope(|scope| {
            for (name, scenario) in scenarios {
                scope.spawn(move || self.run(name, || scenario(lab)));
            }
        });
    }

    /// For a step between scenarios, which no filter skips.
    pub fn add_failure(&self, name: &str, error: &anyhow::Error) {
        self.results.lock().failures.push(format!("{name}: {error:#}"));
    }

    /// Fails if a scenario has failed, or if none has run.
    pub fn finish(self) -> Result<()> {
        let Results { passed, skipped, failures } = self.results.into_inner();
        ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
        ensure!(
            passed > 0,
            "SCENARIO={} matches none of this test's scenarios:\n  {}",
            self.filter,
            skipped.join("\n  ")
        );
        Ok(())
    }
}

/// Does the same for all items at the same time, for steps that only wait. Fails if one of them does.
pub fn side_by_side<T: Sync>(items: &[T], step: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| step(item))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(filter: &str) -> Result<(), String> {
        let scenarios = Scenarios::matching(filter);
        scenarios.run("crash", || panic!("on purpose"));
        scenarios.run("good", || Ok(()));
        scenarios.run("bad", || Err(anyhow!("no answer")));
        scenarios.finish().map_err(|error| error.to_string())
    }

    #[test]
    fn a_failure_hides_no_later_one() {
        assert_eq!(run("").unwrap_err(), "crash: panicked\n\nbad: no answer");
    }

    #[test]
    fn a_filter_that_matches_nothing_fails_and_lists_the_names() {
        assert_eq!(run("good"), Ok(()));
        assert!(run("godo").unwrap_err().ends_with("scenarios:\n  crash\n  good\n  bad"));
    }
}
