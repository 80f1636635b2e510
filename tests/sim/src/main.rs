//! The simulator as a program, called by `cargo xtask soak` and `cargo xtask mutations`. `soak` searches for
//! violations until its time is over; `mutations` shows that it would find them.

use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};
use sim::cluster::Setup;
use sim::runs::{fresh_seed, run_many, try_many};
use sim::{MUTATIONS, Mutation, Plan, Violation, cluster};

#[derive(Parser)]
struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run new seeds, and stop at the first violation.
    Soak {
        #[arg(long, default_value = "60")]
        seconds: u64,
        /// The first seed [default: derived from the clock]
        #[arg(long)]
        from: Option<u64>,
        /// Leave out the catalog with its watchers and locks, the nodes and the scheduler
        #[arg(long)]
        consensus_only: bool,
    },
    /// Run these seeds of the cluster with its nodes, jobs and clients, and list every violation.
    Cluster {
        #[arg(long, default_value = "0")]
        from: u64,
        #[arg(long, default_value = "1000")]
        seeds: u64,
        /// Print every change of this job's allocations, and of the nodes
        #[arg(long, value_name = "JOB")]
        trace: Option<String>,
    },
    /// Run servers with deliberate bugs: each bug must be detected, and nothing may be found without it
    Mutations {
        /// The first seed.
        #[arg(long, default_value = "0")]
        from: u64,
    },
}

fn main() -> ExitCode {
    match Options::parse().command {
        Command::Soak { seconds, from, consensus_only } => soak(Duration::from_secs(seconds), from, consensus_only),
        Command::Cluster { from, seeds, trace } => survey(from, seeds, trace.map(|job| &*job.leak())),
        Command::Mutations { from } => mutations(from),
    }
}

const SEEDS_PER_ROUND: u64 = 200;
/// How many of them are also run for the cluster, which takes longer.
const CLUSTER_SEEDS_PER_ROUND: u64 = 20;

fn soak(length: Duration, from: Option<u64>, consensus_only: bool) -> ExitCode {
    let plan = |seed: u64| Plan { catalog: Plan::of(seed).catalog && !consensus_only, ..Plan::of(seed) };
    let of_others = |seeds: u64| if consensus_only { 0 } else { seeds };
    let first = from.unwrap_or_else(fresh_seed);
    let begun = Instant::now();
    let mut next = first;
    while begun.elapsed() < length {
        let found = [
            ("faults", run_many(next, SEEDS_PER_ROUND, plan)),
            ("cluster", try_many(next, of_others(CLUSTER_SEEDS_PER_ROUND), run_cluster)),
        ];
        if let Some((test, (seed, violation))) = found.into_iter().find_map(|(test, found)| Some((test, found?))) {
            println!("seed {seed}: {}: {}", violation.invariant, violation.what);
            println!("repeat with: SEED={seed} cargo test -p sim --test seeds {test}::");
            return ExitCode::FAILURE;
        }
        next += SEEDS_PER_ROUND;
    }
    let seeds = next - first;
    let seconds = begun.elapsed().as_secs_f64();
    println!("{seeds} seeds from {first}, {:.0} a second: no violation", seeds as f64 / seconds);
    ExitCode::SUCCESS
}

fn run_cluster(seed: u64) -> Result<(), Violation> {
    cluster::run(seed, Setup::of(seed)).map(drop)
}

fn survey(from: u64, seeds: u64, traced_job: Option<&'static str>) -> ExitCode {
    let violations = AtomicU64::new(0);
    try_many(from, seeds, |seed| {
        if let Err(Violation { invariant, what }) = cluster::run(seed, Setup { traced_job, ..Setup::of(seed) }) {
            violations.fetch_add(1, Ordering::Relaxed);
            println!("seed {seed}: {invariant}: {what}");
        }
        Ok(())
    });
    let violations = violations.into_inner();
    println!("{seeds} seeds from {from}: {violations} violations");
    if violations == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn mutations(from: u64) -> ExitCode {
    // Raft's own assertions may fire by the hundred; their text is part of the violation.
    std::panic::set_hook(Box::new(|_| {}));
    let failed = MUTATIONS.into_iter().filter(|(mutation, seeds)| {
        let judged = judge(*mutation, from, *seeds);
        println!("{mutation:?}: {}", judged.as_ref().unwrap_or_else(|failure| failure));
        judged.is_err()
    });
    if failed.count() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the seeds with the bug until it is detected, and then without it: if that finds a violation, too, the
/// detection proves nothing.
fn judge(mutation: Mutation, from: u64, seeds: u64) -> Result<String, String> {
    let found = run_many(from, seeds, |_| Plan::with(mutation));
    let (seed, violation) = found.ok_or_else(|| format!("NOT FOUND by {seeds} seeds from {from}"))?;
    match run_many(from, seeds, |_| Plan::with(mutation).without_mutation()) {
        None => Ok(format!("found by seed {seed}, {seeds} from {from} allowed: {}", violation.invariant)),
        Some((seed, found)) => Err(format!("seed {seed} finds {} without the mistake, too", found.invariant)),
    }
}
