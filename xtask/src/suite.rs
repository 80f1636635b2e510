//! Builds and runs the tests of some packages, or of all.
//!
//! The labs mostly wait for processes, the kernel or timeouts. So they are built first and run at once, while the compiler
//! builds the other test programs with the CPU time that they leave. Neither `cargo test` nor `cargo nextest` starts a test
//! before everything is built. `cargo nextest` also gives each test a process of its own. The tests of the kernel programs
//! could then no longer share loaded programs, and take five times as long.

pub mod changed;
mod job;
mod program;
mod queue;

pub use program::{Program, build};

use crate::build::idle_cargo;
use crate::workspace::Package;
use anyhow::{Result, ensure};
use job::{Job, Tally};
use parking_lot::Mutex;
use queue::Queue;
use std::collections::BTreeSet;

/// Number of jobs that run at a time. More of them would make some tests wait longer than they allow.
const JOBS_AT_ONCE: usize = 2;

/// Integration test programs that mostly wait.
const BUILT_FIRST: [&str; 4] = [job::LABS, "cluster", "tasks", "volumes"];

/// Runs every test of these packages, also after a failure. Prints the output of each job when it ends, and the failures
/// again at the end.
pub fn run(packages: &[&Package]) -> Result<()> {
    run_after(|| Ok(()), packages)
}

/// Like [`run`], but the tests are only built, and not started, while `first` runs. They also run if it fails.
pub fn run_after(first: impl FnOnce() -> Result<()>, packages: &[&Package]) -> Result<()> {
    let queue = Queue::default();
    let tally = Mutex::new(Tally::default());
    let built = std::thread::scope(|scope| {
        let builder = scope.spawn(|| {
            let built = build_into(&queue, packages);
            queue.close();
            built
        });
        if let Err(error) = first() {
            tally.lock().failures.push(format!("{error:#}"));
        }
        for _ in 0..JOBS_AT_ONCE {
            scope.spawn(|| {
                while let Some(job) = queue.next() {
                    let result = job.run();
                    tally.lock().add(result);
                }
            });
        }
        builder.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });

    let tally = tally.into_inner();
    println!("{}{tally}", tally.failure_output);
    built?;
    ensure!(tally.failures.is_empty(), "tests failed:\n  {}", tally.failures.join("\n  "));
    Ok(())
}

/// Builds the test programs, and queues the jobs of each as soon as it can run.
fn build_into(queue: &Queue, packages: &[&Package]) -> Result<()> {
    // The second build reports the programs of the first one again.
    let mut queued = BTreeSet::new();
    for targets in [waiting_targets(packages), all_targets(packages)] {
        if targets.is_empty() {
            continue;
        }
        let arguments = [package_arguments(packages), targets].concat();
        program::build_each(idle_cargo(), &arguments, |program| {
            let is_selected = packages.iter().any(|package| program.belongs_to(package));
            if is_selected && queued.insert(program.path.clone()) {
                queue.extend(Job::split(program)?);
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Cargo chooses the features of libraries from the packages that a command names. Naming the binary and `features` as
/// well makes them the same for every selection, so that no library is compiled twice. The binary itself is not built
/// unless it is among the targets.
fn package_arguments<'a>(packages: &[&'a Package]) -> Vec<&'a str> {
    let names = packages.iter().map(|package| package.id.as_str()).chain(["meshctl", "features"]);
    names.flat_map(|name| ["--package", name]).collect()
}

fn waiting_targets<'a>(packages: &[&'a Package]) -> Vec<&'a str> {
    let targets = packages.iter().flat_map(|package| &package.targets);
    let waiting = targets.filter(|target| target.kind == "test" && BUILT_FIRST.contains(&target.name.as_str()));
    waiting.flat_map(|target| ["--test", &target.name]).collect()
}

/// There are no documentation tests: `cargo xtask tidy` checks that.
fn all_targets<'a>(packages: &[&'a Package]) -> Vec<&'a str> {
    let mut arguments = vec!["--lib"];
    for target in packages.iter().flat_map(|package| &package.targets).filter(|target| target.has_tests) {
        match target.kind.as_str() {
            "bin" => arguments.extend(["--bin", &target.name]),
            "test" => arguments.extend(["--test", &target.name]),
            _ => {}
        }
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace::Target;

    #[test]
    fn every_target_with_tests_is_built_and_those_that_wait_come_first() {
        let targets = [
            ("lib", "netns", true),
            ("bin", "lab-app", false),
            ("bin", "tool", true),
            ("test", "formats", true),
            ("test", "labs", true),
            ("bench", "speed", false),
        ];
        let targets = targets.map(|(kind, name, has_tests)| Target { kind: kind.into(), name: name.into(), has_tests });
        let package = Package { targets: targets.into(), ..Package::default() };
        assert_eq!(waiting_targets(&[&package]), ["--test", "labs"]);
        assert_eq!(all_targets(&[&package]), ["--lib", "--bin", "tool", "--test", "formats", "--test", "labs"]);
    }
}
