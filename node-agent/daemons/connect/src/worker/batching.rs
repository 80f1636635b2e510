//! Lets a busy worker handle its events in batches, by not preempting the programs that wake it.
//!
//! When no core is idle, the kernel switches to a woken worker at once, for each small message. With `SCHED_BATCH`, the sender
//! first finishes its other requests. But a program that computes would make the worker wait for whole time slices, so the
//! policy lasts only while the waits are short.

use ingress::log_failure;
use std::cell::RefCell;
use std::io;
use std::time::{Duration, Instant};
use syscalls::scheduling::{Policy, set_policy};

/// The load is measured over at least this time.
const WINDOW: Duration = Duration::from_millis(50);
/// With less of a core, a worker has too few events to collect.
const BUSY_PERCENT_MIN: u32 = 5;
/// The longest average wait for a core. A time slice is longer.
const WAIT_MAX: Duration = Duration::from_micros(750);
/// How long batching stays off after the waits were too long. That is then the case for a window in forty at most.
const BACKOFF: Duration = Duration::from_secs(2);

thread_local! {
    /// `None` after a failure.
    static BATCHING: RefCell<Option<Batching>> = RefCell::new(Some(Batching::new(Instant::now())));
}

/// Call this whenever the worker has been woken.
pub fn on_wake() {
    BATCHING.with_borrow_mut(|batching| {
        if let Some(Err(error)) = batching.as_mut().map(Batching::review) {
            log_failure!("failed to change a worker's scheduling policy, so it handles fewer requests: {error}");
            *batching = None;
        }
    });
}

/// The totals of a thread.
#[derive(Clone, Copy, Default)]
struct Usage {
    running: Duration,
    waiting: Duration,
    runs: u64,
}

struct Batching {
    policy: Policy,
    window_start: Instant,
    usage: Usage,
    backoff_end: Instant,
}

impl Usage {
    fn of_this_thread() -> io::Result<Self> {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat")?;
        let numbers: Vec<u64> = text.split_whitespace().map_while(|word| word.parse().ok()).collect();
        let [running, waiting, runs, ..] = numbers[..] else { return Err(io::ErrorKind::InvalidData.into()) };
        Ok(Self { running: Duration::from_nanos(running), waiting: Duration::from_nanos(waiting), runs })
    }
}

impl Batching {
    fn new(now: Instant) -> Self {
        Self { policy: Policy::Normal, window_start: now, usage: Usage::default(), backoff_end: now }
    }

    fn review(&mut self) -> io::Result<()> {
        let now = Instant::now();
        if now < self.window_start + WINDOW {
            return Ok(());
        }
        let before = self.policy;
        match Usage::of_this_thread() {
            Ok(usage) => self.on_window_end(now, usage),
            // The kernel may lack these statistics, or the process be out of descriptors for a while.
            Err(_) => *self = Self { usage: self.usage, ..Self::new(now) },
        }
        if self.policy == before { Ok(()) } else { set_policy(self.policy) }
    }

    fn on_window_end(&mut self, now: Instant, usage: Usage) {
        let running = usage.running.saturating_sub(self.usage.running);
        let waiting = usage.waiting.saturating_sub(self.usage.waiting);
        let runs = u32::try_from(usage.runs.saturating_sub(self.usage.runs)).unwrap_or(u32::MAX);
        if self.policy == Policy::Batch && waiting > WAIT_MAX * runs {
            self.backoff_end = now + BACKOFF;
        }
        let is_busy = running * 100 >= (now - self.window_start) * BUSY_PERCENT_MIN;
        self.policy = if is_busy && now >= self.backoff_end { Policy::Batch } else { Policy::Normal };
        self.window_start = now;
        self.usage = usage;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_worker_with_short_waits_batches() {
        let mut now = Instant::now();
        let mut batching = Batching::new(now);
        let mut window = |ms, running_ms, wait_us: u64| {
            now += Duration::from_millis(ms);
            let Usage { running, waiting, runs } = batching.usage;
            let running = running + Duration::from_millis(running_ms);
            let waiting = waiting + Duration::from_micros(10 * wait_us);
            batching.on_window_end(now, Usage { running, waiting, runs: runs + 10 });
            batching.policy
        };
        assert_eq!(
            [window(50, 1, 10), window(50, 10, 10), window(50, 10, 300)],
            [Policy::Normal, Policy::Batch, Policy::Batch]
        );
        // A task computes on the same core.
        assert_eq!([window(50, 10, 3000), window(1000, 200, 10)], [Policy::Normal; 2]);
        assert_eq!([window(1000, 200, 10), window(1000, 10, 10)], [Policy::Batch, Policy::Normal]);
    }

    #[test]
    fn the_kernel_takes_the_policy() {
        let policy =
            || std::fs::read_to_string("/proc/thread-self/stat").unwrap().rsplit(' ').nth(11).unwrap().to_owned();
        set_policy(Policy::Batch).unwrap();
        assert_eq!(policy(), nix::libc::SCHED_BATCH.to_string());
    }
}
