//! Leaves the proxies a part of their core, so that they limit the rate, and the load generator does not.
//!
//! A thread of real-time priority spins for the rest of each millisecond. That slows all contenders alike, whatever
//! their cgroups and priorities are.

use crate::testbed::{LOAD_CORE, PROXY_CORE, after, output};
use anyhow::{Context, Result};
use bench_report::pin_thread;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc;
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_millis(1);

/// Lasts until it is dropped.
pub struct Throttle {
    is_over: Arc<AtomicBool>,
}

impl Throttle {
    /// Leaves one of this many parts of the core.
    pub fn start(parts: u32) -> Result<Self> {
        let throttle = Self { is_over: Arc::default() };
        let is_over = Arc::clone(&throttle.is_over);
        let (report, started) = mpsc::channel();
        std::thread::spawn(move || {
            let taken = take_core();
            let has_core = taken.is_ok();
            // The caller waits for this.
            let _ = report.send(taken);
            while has_core && !is_over.load(Relaxed) {
                let period_end = Instant::now() + PERIOD;
                std::thread::sleep(PERIOD / parts);
                while Instant::now() < period_end {}
            }
        });
        started.recv()?.context("failed to throttle the proxies' core")?;
        Ok(throttle)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        self.is_over.store(true, Relaxed);
    }
}

fn take_core() -> Result<()> {
    pin_thread(PROXY_CORE)?;
    let thread = std::fs::read_link("/proc/thread-self")?;
    let id = thread.file_name().context("the thread has no ID")?;
    output(Command::new("chrt").args(["--fifo", "--pid", "1"]).arg(id)).map(drop)
}

/// Runs `work`, and returns the share of that time for which the load's core was idle.
pub fn idle_share_of_load_core(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let idle_before = idle_seconds()?;
    let began = Instant::now();
    work()?;
    Ok((idle_seconds()? - idle_before) / began.elapsed().as_secs_f64())
}

fn idle_seconds() -> Result<f64> {
    let statistics = std::fs::read_to_string("/proc/stat")?;
    let ticks = after(&statistics, &format!("cpu{LOAD_CORE} "))?.split(' ').nth(3).context("no idle time")?;
    Ok(ticks.parse::<f64>()? / 100.0)
}
