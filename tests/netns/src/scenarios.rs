//! Scenarios that share one lab. `SCENARIO=word` runs only those whose name contains the word.

use anyhow::Result;
use std::panic::resume_unwind;
use std::time::Instant;

/// A name, and what runs in the lab.
pub type Scenario<Lab> = (&'static str, fn(&Lab) -> Result<()>);

/// Runs scenarios at the same time, and describes those that fail.
pub fn run<Lab: Sync>(lab: &Lab, scenarios: &[Scenario<Lab>]) -> Vec<String> {
    std::thread::scope(|scope| {
        let start = |&(name, scenario): &Scenario<Lab>| (name, scope.spawn(move || run_one(name, || scenario(lab))));
        let threads: Vec<_> = scenarios.iter().map(start).collect();
        let failures = threads
            .into_iter()
            .map(|(name, thread)| thread.join().unwrap_or_else(|_| Some(format!("{name}: panicked"))));
        failures.flatten().collect()
    })
}

/// Does the same for all items at the same time, for steps that only wait. Fails if one of them does.
pub fn side_by_side<T: Sync>(items: &[T], step: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| step(item))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Runs a scenario, and describes its failure.
pub fn run_one(name: &str, scenario: impl FnOnce() -> Result<()>) -> Option<String> {
    if !name.contains(&std::env::var("SCENARIO").unwrap_or_default()) {
        println!("{name}: skipped");
        return None;
    }
    let began = Instant::now();
    let result = scenario();
    println!("{name}: {} in {:.0?}", if result.is_ok() { "passed" } else { "failed" }, began.elapsed());
    result.err().map(|error| format!("{name}: {error:#}"))
}
