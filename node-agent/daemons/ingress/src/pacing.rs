//! Makes a busy worker handle its events in batches, as a network card coalesces interrupts.
//!
//! A worker that keeps up with its load sleeps between nearly any two packets. Each wake-up costs the sender an
//! inter-processor interrupt and both ends a context switch, which together take longer than the worker's own work on a
//! small request. So a busy worker with many requests pauses before it waits for events. No packet ends that pause.

use std::cell::RefCell;
use std::time::{Duration, Instant};

/// The load is measured over this time.
const WINDOW: Duration = Duration::from_millis(4);
/// A worker pauses only while it works for this part of the time. With less, a pause would collect too few events.
const BUSY_PERCENT_MIN: u32 = 30;
/// The longest time from the start of one batch to the start of the next, and so the most that an event is delayed.
const PERIOD_MAX: Duration = Duration::from_micros(200);
/// The kernel lets a sleep last this much longer (`PR_SET_TIMERSLACK`).
const TIMER_SLACK: Duration = Duration::from_micros(50);

thread_local! {
    static PACER: RefCell<Pacer> = RefCell::new(Pacer::new(Instant::now()));
}

/// Counts a request as in flight until it is dropped, or the next window has ended. Long polls and tunnels cause no
/// events that are worth waiting for.
pub struct InFlight {
    window: u32,
}

impl InFlight {
    #[inline]
    pub fn begin() -> Self {
        Self { window: PACER.with_borrow_mut(Pacer::on_request) }
    }
}

impl Drop for InFlight {
    #[inline]
    fn drop(&mut self) {
        PACER.with_borrow_mut(|pacer| pacer.on_request_end(self.window));
    }
}

/// Call this when the worker has no more work, and is about to wait for events.
pub fn before_wait() {
    if let Some(pause) = PACER.with_borrow_mut(|pacer| pacer.on_idle(Instant::now())) {
        std::thread::sleep(pause);
    }
}

pub fn after_wait() {
    PACER.with_borrow_mut(|pacer| pacer.batch_start = Instant::now());
}

struct Pacer {
    /// Requests in flight that began in the current window, and in the one before.
    in_flight: [u32; 2],
    batch_start: Instant,
    window: u32,
    window_start: Instant,
    /// The time spent on batches, and the requests that have begun, in the current window.
    busy: Duration,
    requests: u32,
    /// The work for each request in the last window; zero if the worker was not busy.
    request_cost: Duration,
}

impl Pacer {
    fn new(now: Instant) -> Self {
        Self {
            in_flight: [0; 2],
            batch_start: now,
            window: 0,
            window_start: now,
            busy: Duration::ZERO,
            requests: 0,
            request_cost: Duration::ZERO,
        }
    }

    /// Returns the current window's number.
    fn on_request(&mut self) -> u32 {
        self.in_flight[0] += 1;
        self.requests = self.requests.saturating_add(1);
        self.window
    }

    fn on_request_end(&mut self, window: u32) {
        if let Some(count) = self.in_flight.get_mut(self.window.wrapping_sub(window) as usize) {
            *count = count.saturating_sub(1);
        }
    }

    /// Ends a batch, and returns how long to sleep.
    fn on_idle(&mut self, now: Instant) -> Option<Duration> {
        let batch = now - self.batch_start;
        self.busy += batch;
        let elapsed = now - self.window_start;
        if elapsed >= WINDOW {
            let is_busy = self.busy * 100 >= elapsed * BUSY_PERCENT_MIN;
            self.request_cost = self.busy.checked_div(self.requests).filter(|_| is_busy).unwrap_or_default();
            self.in_flight = [0, self.in_flight[0]];
            self.window = self.window.wrapping_add(1);
            self.window_start = now;
            self.busy = Duration::ZERO;
            self.requests = 0;
        }

        // A request waits for two batches, its own and its response's. Together they take no longer than serving all
        // requests in flight does, so clients that wait for each response can still keep the worker busy.
        let in_flight = self.in_flight[0].saturating_add(self.in_flight[1]);
        let period = (self.request_cost.saturating_mul(in_flight) / 2).min(PERIOD_MAX);
        period.checked_sub(batch + TIMER_SLACK).filter(|pause| !pause.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// The pause in microseconds after many batches, in each of which one request ends and another begins. The `stuck`
    /// requests never end.
    fn pause(clients: usize, stuck: usize, work_us: u64, idle_us: u64) -> Option<u128> {
        let mut now = Instant::now();
        let mut pacer = Pacer::new(now);
        let mut windows: VecDeque<u32> = (0..clients + stuck).map(|_| pacer.on_request()).collect();
        windows.truncate(clients);
        let mut pause = None;
        for _ in 0..1000 {
            now += Duration::from_micros(idle_us);
            pacer.batch_start = now;
            pacer.on_request_end(windows.pop_front().unwrap());
            windows.push_back(pacer.on_request());
            now += Duration::from_micros(work_us);
            pause = pacer.on_idle(now);
        }
        pause.map(|pause| pause.as_micros())
    }

    #[test]
    fn a_busy_worker_pauses_in_proportion_to_its_requests_up_to_a_limit() {
        assert_eq!([pause(10, 0, 20, 5), pause(64, 0, 20, 5)], [Some(30), Some(130)]);
    }

    #[test]
    fn there_is_no_pause_with_few_active_requests_light_load_or_long_batches() {
        assert_eq!([pause(4, 0, 20, 5), pause(4, 5000, 20, 5), pause(64, 0, 20, 60), pause(64, 0, 160, 5)], [None; 4]);
    }
}
