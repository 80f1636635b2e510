//! Keeps the unpacking of images from taking the CPU from running tasks.
//!
//! The agent's cgroup outweighs all tasks, and cgroup version 2 cannot put single threads elsewhere. So a thread that
//! unpacks pauses by itself while other threads wait for a processor, as `SCHED_IDLE` would make it, but keeps a small
//! share.

use rustix::time::{ClockId, clock_gettime};
use std::fs;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The share of a busy machine's CPU time that all pulls together keep for unpacking.
const SHARE_MIN: f64 = 0.1;
/// How much CPU time a thread uses between two looks at the machine.
const SLICE: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How many threads of this process unpack.
static THREADS: AtomicU32 = AtomicU32::new(0);
/// Those of the whole machine, as for [`runnable_threads`].
static PROCESSORS: LazyLock<u32> = LazyLock::new(|| {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    // The first such line is their sum.
    (stat.lines().filter(|line| line.starts_with("cpu")).count() as u32).saturating_sub(1).max(1)
});

/// Belongs to one thread.
pub(crate) struct Pacer {
    /// The thread's CPU time at the end of its last pause.
    slice_began: Duration,
}

impl Pacer {
    pub fn new() -> Self {
        THREADS.fetch_add(1, Relaxed);
        Self { slice_began: thread_time() }
    }

    /// Called between pieces of work.
    pub fn pause_if_contended(&mut self) {
        let used = thread_time().saturating_sub(self.slice_began);
        if used < SLICE {
            return;
        }
        let until = Instant::now() + longest_pause(used, THREADS.load(Relaxed), *PROCESSORS);
        while Instant::now() < until && runnable_threads().is_some_and(|runnable| runnable > *PROCESSORS) {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.slice_began = thread_time();
    }
}

impl Drop for Pacer {
    fn drop(&mut self) {
        THREADS.fetch_sub(1, Relaxed);
    }
}

/// The pause after `used`, with which so many threads together have [`SHARE_MIN`] of the processors.
fn longest_pause(used: Duration, threads: u32, processors: u32) -> Duration {
    let share_of_one_processor = SHARE_MIN * f64::from(processors) / f64::from(threads.max(1));
    used.div_f64(share_of_one_processor).saturating_sub(used)
}

/// It includes the calling thread. The fourth field of the file is "runnable/existing".
fn runnable_threads() -> Option<u32> {
    fs::read_to_string("/proc/loadavg").ok()?.split([' ', '/']).nth(3)?.parse().ok()
}

fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_leaves_all_threads_together_a_tenth_of_the_machine() {
        let pauses = [(1, 2), (4, 2), (4, 64)].map(|(threads, processors)| longest_pause(SLICE, threads, processors));
        assert_eq!(pauses.map(|pause| (pause.as_secs_f64() * 1000.0).round()), [40.0, 190.0, 0.0]);
    }
}
