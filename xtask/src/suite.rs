//! Builds and runs the tests of some packages, or of all.
//!
//! The labs mostly wait for processes, the kernel or timeouts. So they are built first and run at once, while the compiler
//! builds the other test programs with the CPU time that they leave. Neither `cargo test` nor `cargo nextest` starts a test
//! before everything is built. `cargo nextest` also gives each test a process of its own. The tests of the kernel programs
//! could then no longer share loaded programs, and take five times as long.

pub mod changed;
mod condition;
mod job;
mod labs;
mod program;
mod queue;
mod selection;
mod skips;
mod tier;

pub use condition::Speed;
pub use program::{Program, build};
pub use selection::Selection;
pub use tier::Tier;

use crate::build::{self, idle_cargo};
use crate::setup::machine::Plan;
use crate::workspace::{self, Package};
use crate::{costs, ebpf};
use anyhow::{Result, ensure};
use condition::Condition;
use job::{Job, Tally};
use parking_lot::Mutex;
use program::Test;
use queue::Queue;
use skips::Skips;
use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Runs the selected tests of one speed that this machine can run, also after a failure. Prints the output of each job
/// when it ends. At the end, it repeats the failures, and lists what the skipped tests lack.
pub fn run(selection: &Selection, speed: Speed) -> Result<()> {
    let is_ours = |argument: &String| matches!(argument.as_str(), "--ignored" | "--include-ignored");
    ensure!(!selection.harness_arguments.iter().any(is_ours), "for the slow tests, run `cargo xtask slow-tests`");
    let workspace = workspace::packages()?;
    let mut packages = selection.choose_packages(&workspace)?;
    if speed == Speed::Slow {
        packages = with_slow_tests(packages)?;
    }
    ebpf::update()?;
    let packages = &packages[..];
    let plan = plan(&selected_conditions(selection, packages)?, speed)?;

    let began = Instant::now();
    let mut phases = Vec::new();
    let queue = Queue::default();
    let tally = Mutex::new(Tally::default());
    let (built, skips) = thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(job) = queue.next() {
                    let result = job.run(&selection.harness_arguments);
                    tally.lock().add(result);
                }
            });
        }

        // Installing mostly waits for downloads, and building needs none of them.
        let needs_binaries = plan.needs_binaries();
        let (sender, programs) = mpsc::channel();
        let dispatcher = scope.spawn(|| {
            let missing = plan.carry_out();
            let installed_after = began.elapsed();
            let mut skips = Skips::default();
            for (program, tests) in programs {
                queue.extend(Job::split(&program, skips.runnable(tests, speed, &missing)));
            }
            (skips, installed_after)
        });

        let binaries = if needs_binaries {
            build::meshctl().and_then(|_| build::client()).and_then(|()| build::lab_programs())
        } else {
            Ok(())
        };
        phases.push(("building the binaries", began.elapsed()));
        // A send fails only if the dispatcher has panicked, which joining it reports.
        let built = binaries
            .and_then(move |()| build_each(selection, packages, |program, tests| drop(sender.send((program, tests)))));
        phases.push(("building the tests", began.elapsed()));

        let dispatched = dispatcher.join();
        queue.close();
        let (skips, installed_after) = dispatched.unwrap_or_else(|panic| resume_unwind(panic));
        phases.push(("installing", installed_after));
        (built, skips)
    });
    phases.push(("running the tests", began.elapsed()));

    let Tally { passed, failures, failure_output, costs } = tally.into_inner();
    print_phases(phases);
    costs::print_costliest("jobs", costs);
    println!("\n{failure_output}{skips}{passed} passed, {} failed, {} skipped", failures.len(), skips.total());
    let left_out = built?;
    if selection.tier == Tier::Quick {
        let crates = Selection::default().choose_packages(&workspace)?.len() - packages.len();
        println!(
            "These were the quick tests. Left out: the tests of {crates} other crates, and {left_out} labs and tests \
             that take long or need other programs.\n`cargo xtask test --all` runs them too: it takes about half an \
             hour on two cores, and as root installs Docker, a browser and more."
        );
    }
    ensure!(failures.is_empty(), "tests failed:\n  {}", failures.join("\n  "));
    ensure!(passed + skips.total() > 0 || selection.has_whole_packages(), "no test matches the selection");
    ensure!(skips.avoidable == 0 || !is_ci(), "CI is set, so every test must run: provide what is listed above");
    Ok(())
}

/// The phases overlap, so each has the time from the start to its end.
fn print_phases(mut phases: Vec<(&str, Duration)>) {
    phases.sort_by_key(|(_, end)| *end);
    println!("  ended  phase");
    for (name, end) in phases {
        println!("{:>5} s  {name}", end.as_secs());
    }
}

/// Installs what all tests but the slow ones need, without building anything.
pub fn set_up() -> Result<()> {
    let workspace = workspace::packages()?;
    let conditions = selected_conditions(&Selection::default(), &Vec::from_iter(&workspace))?;
    let missing = plan(&conditions, Speed::Normal)?.carry_out();
    let is_ready = !conditions.iter().any(|condition| missing.has_avoidable(&condition.needs));
    ensure!(is_ready, "some tests will be skipped:\n  {}", missing.lines().join("\n  "));
    Ok(())
}

/// Few packages have any, and the test programs of the others need not be built.
fn with_slow_tests(packages: Vec<&Package>) -> Result<Vec<&Package>> {
    let mut kept = Vec::new();
    for package in packages {
        if condition::in_sources(package)?.iter().any(|condition| condition.speed == Speed::Slow) {
            kept.push(package);
        }
    }
    Ok(kept)
}

/// For whole packages, the sources give the answer at once. Which tests a filter selects, only the built programs know.
fn selected_conditions(selection: &Selection, packages: &[&Package]) -> Result<Vec<Condition>> {
    let mut conditions = Vec::new();
    if selection.has_whole_packages() && selection.labs.as_ref().is_none_or(|chosen| *chosen == labs::all()) {
        for package in packages {
            conditions.extend(condition::in_sources(package)?);
        }
        conditions.retain(|condition| selection.tier != Tier::Quick || tier::is_modest(condition));
    } else {
        build_each(selection, packages, |_, tests| conditions.extend(tests.into_iter().map(|test| test.condition)))?;
    }
    Ok(conditions)
}

fn plan(conditions: &[Condition], speed: Speed) -> Result<Plan> {
    let selected = conditions.iter().filter(|condition| condition.speed == speed);
    Plan::new(&selected.map(|condition| condition.needs.clone()).collect())
}

/// Builds the selected test programs, and passes each to `on_built`, with its selected tests, as soon as it can run.
/// Returns how many of their tests are left to another tier or to other labs.
fn build_each(
    selection: &Selection,
    packages: &[&Package],
    mut on_built: impl FnMut(Program, Vec<Test>),
) -> Result<usize> {
    let mut left_out = 0;
    // The second build reports the programs of the first one again.
    let mut seen = BTreeSet::new();
    for targets in [selection.waiting_targets(packages), selection.all_targets(packages)] {
        if targets.is_empty() {
            continue;
        }
        let arguments = [package_arguments(packages), targets].concat();
        program::build_each(idle_cargo(), &arguments, |program| {
            let Some(package) = packages.iter().find(|package| program.belongs_to(package)) else { return Ok(()) };
            if !seen.insert(program.path.clone()) {
                return Ok(());
            }
            let tests = program.tests(&[&selection.filters[..], &selection.harness_arguments].concat())?;
            let (tests, others): (Vec<Test>, Vec<Test>) =
                tests.into_iter().partition(|test| selection.has_test(package, &program, test));
            left_out += others.iter().filter(|test| test.condition.speed == Speed::Normal).count();
            if selection.tier == Tier::Quick && selection.has_whole_packages() && program.is(job::LABS) {
                tier::check_labs(&tests)?;
            }
            on_built(program, tests);
            Ok(())
        })?;
    }
    Ok(left_out)
}

/// Cargo chooses the features of libraries from the packages that a command names. Naming the binary and `features` as
/// well makes them the same for every selection, so that no library is compiled twice. The binary itself is not built
/// unless it is among the targets.
fn package_arguments<'a>(packages: &[&'a Package]) -> Vec<&'a str> {
    let names = packages.iter().map(|package| package.id.as_str()).chain(["meshctl", "features"]);
    names.flat_map(|name| ["--package", name]).collect()
}

/// CI services set this variable.
fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| !matches!(value.as_str(), "" | "0" | "false"))
}
