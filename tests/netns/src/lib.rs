//! Labs for tests: machines as network namespaces, links between them, real processes, fault injection and
//! packet captures.
//!
//! ```text
//!   client 10.78.0.2 ── router 10.78.0.1 │ bridge 10.77.0.1 ─┬─ s1..s3  10.77.0.21..23
//!                                                            └─ n1..n3  10.77.0.11..13
//!                                │ bridge 10.76.0.1 ──── nodes of another zone, where a test asks for them
//! ```
//!
//! A [`Lab`] owns everything that it creates, and removes it when dropped. If a run was killed, the next one
//! finds the lab's record under [`LABS`] and removes the lab first ([`Lab::reap_dead`]). Names are unique, so
//! labs may run side by side.

pub mod addresses;
pub mod alb;
pub mod app;
pub mod artifacts;
pub mod autoscaling;
pub mod background;
pub mod bgp;
pub mod browser;
pub mod chaos;
pub mod cluster;
pub mod compose;
pub mod docker;
pub mod failover;
pub mod federation;
pub mod host;
pub mod http;
pub mod instances;
mod lab;
mod link;
mod machine;
pub mod mesh;
pub mod paths;
mod process;
pub mod prometheus;
pub mod s3;
pub mod scenarios;
pub mod stress;
pub mod tasks;
pub mod traffic;
pub mod vault;

pub use cluster::{Cluster, ClusterOptions, ipv6_counterpart};
pub use lab::{LABS, Lab, start_time};
pub use link::wire;
pub use machine::{Machine, enter};
pub use process::Process;

use anyhow::{Context, Result, bail};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use wait::{Limit, try_wait_for};

/// The bounds of the pause between two checks of [`wait_for`].
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(500);

static MEASURES_WAITS: AtomicBool = AtomicBool::new(false);

/// Runs a command and returns its standard output. The error contains the command and its standard error.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("failed to start {command:?}"))?;
    if !output.status.success() {
        bail!("{command:?} exited with {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Splits `line` at white space and runs it.
pub fn sh(line: &str) -> Result<String> {
    let mut words = line.split_whitespace();
    let program = words.next().context("an empty command")?;
    run(Command::new(program).args(words))
}

/// Makes [`wait_for`] keep its shortest pause from now on, for programs that measure how long they wait.
pub fn measure_waits() {
    MEASURES_WAITS.store(true, Ordering::Relaxed);
}

/// Calls `check` until it returns a value. The error after `limit` says what was waited for, and has the error of the
/// last call, if it failed, as its cause.
pub fn wait_for<T>(what: &str, limit: Duration, mut check: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let mut last_error = None;
    let began = Instant::now();
    let mut pause = Duration::ZERO;
    let waited = try_wait_for(what, Limit::of(limit).without_pause(), || {
        std::thread::sleep(pause);
        let check_began = Instant::now();
        let outcome = check();
        pause = next_pause(began.elapsed(), check_began.elapsed());
        // An error that has passed would be taken for the cause of a timeout.
        last_error = None;
        outcome.unwrap_or_else(|error| {
            last_error = Some(error);
            None
        })
    });
    waited.map_err(|timed_out| match last_error {
        Some(error) => error.context(timed_out),
        None => timed_out.into(),
    })
}

/// Most checks start `meshctl`, which takes about as much CPU time as the shortest pause lasts. So a costly check is
/// repeated less often as a wait goes on, which prolongs that wait by at most an eighth.
fn next_pause(waited: Duration, check_took: Duration) -> Duration {
    if MEASURES_WAITS.load(Ordering::Relaxed) {
        return PAUSE_MIN;
    }
    (waited / 8).min(check_took * 8).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Processes whose command line contains `text`.
pub fn pids_with_argument(text: &str) -> Result<Vec<u32>> {
    let entries = std::fs::read_dir("/proc").context("failed to read /proc")?;
    let pids = entries.flatten().filter_map(|entry| entry.file_name().to_string_lossy().parse().ok());
    let holds = |pid: &u32| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(text)
    };
    Ok(pids.filter(holds).collect())
}

/// Whether a process is in a cgroup whose path contains `text`.
pub fn in_cgroup(pid: u32, text: &str) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|cgroups| cgroups.contains(text))
}
