//! `cargo xtask ci-rest`: what CI runs after `tidy` and the quick tests.
//!
//! Most checks use one core or wait for downloads. So they run beside the tests, with the CPU time that those leave.

use crate::build;
use crate::costs::{self, Cost};
use crate::suite::{self, Selection, Speed, Tier};
use anyhow::{Context, Result, ensure};
use std::panic::resume_unwind;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

/// Arguments of `cargo xtask`. The lists run at the same time, and the checks of a list one after another.
type Checks = [&'static [&'static str]; 2];

const BESIDE_TESTS: Checks =
    [&["check rustdoc", "check benchmarks"], &["ebpf --check", "book", "check dependencies", "check workflows"]];
/// These have timeouts of their own, so they must not starve.
const AFTER_TESTS: Checks = [&["aws lint"], &["ui-lint"]];

const TIME_LIMIT: Duration = Duration::from_secs(3600);

struct Finished {
    cost: Cost,
    has_passed: bool,
    output: String,
}

/// Runs everything, also after a failure.
pub fn run() -> Result<()> {
    let (tests, beside, after) = thread::scope(|scope| {
        let beside = scope.spawn(|| run_checks(BESIDE_TESTS));
        let tests = suite::run(&Selection { tier: Tier::Rest, ..Selection::default() }, Speed::Normal);
        let after = run_checks(AFTER_TESTS);
        (tests, beside.join().unwrap_or_else(|panic| resume_unwind(panic)), after)
    });
    let mut checks = beside?;
    checks.extend(after?);

    costs::print_costliest("checks", checks.iter().map(|check| check.cost.clone()).collect());
    let mut failures = Vec::new();
    for check in checks.iter().filter(|check| !check.has_passed) {
        println!("     Output of {}\n{}", check.cost.name, check.output);
        failures.push(format!("`cargo xtask {}` failed", check.cost.name));
    }
    failures.extend(tests.err().map(|error| format!("{error:#}")));
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn run_checks(checks: Checks) -> Result<Vec<Finished>> {
    thread::scope(|scope| {
        let threads = checks.map(|list| scope.spawn(|| list.iter().copied().map(run_check).collect::<Vec<_>>()));
        threads.into_iter().flat_map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

fn run_check(arguments: &str) -> Result<Finished> {
    let log = tempfile::NamedTempFile::new()?;
    let mut xtask = build::idle(build::own_program());
    xtask.args(arguments.split(' ')).stdin(Stdio::null());
    xtask.stdout(log.as_file().try_clone()?).stderr(log.as_file().try_clone()?);
    let child = xtask.spawn().with_context(|| format!("failed to start `cargo xtask {arguments}`"))?;
    let (status, cost) = costs::wait(arguments, child, TIME_LIMIT)?;
    let output = String::from_utf8_lossy(&std::fs::read(log.path())?).into_owned();
    println!("     Running cargo xtask {arguments}\n{output}");
    Ok(Finished { cost, has_passed: status.is_some_and(|status| status.success()), output })
}
