//! Waits in tests until a condition holds.
//!
//! ```text
//! wait_for("the socket to appear", Limit::secs(10), || socket.exists());
//! let stream = wait_for("the server to listen", Limit::secs(10).every_ms(50), || TcpStream::connect(address));
//! ```
//!
//! This crate has no dependencies, not even an async runtime, because `xtask` needs it and must build quickly.

use std::fmt::{self, Display};
use std::future::poll_fn;
use std::task::Poll;
use std::thread;
use std::time::{Duration, Instant};

/// Calls `check` until it succeeds, and returns its value. `what` completes the sentence "waited 10s for …".
///
/// # Panics
///
/// Panics if the limit passes first.
#[track_caller]
pub fn wait_for<A: Attempt>(what: &str, limit: Limit, check: impl FnMut() -> A) -> A::Value {
    match try_wait_for(what, limit, check) {
        Ok(value) => value,
        Err(timed_out) => fail_test(&timed_out),
    }
}

/// Like [`wait_for`], but returns an error if the limit passes.
pub fn try_wait_for<A: Attempt>(what: &str, limit: Limit, mut check: impl FnMut() -> A) -> Result<A::Value, TimedOut> {
    let started = Instant::now();
    loop {
        match check().into_result() {
            Ok(value) => return Ok(value),
            Err(last_seen) => thread::sleep(limit.next_pause(started, what, last_seen)?),
        }
    }
}

/// Like [`wait_for`], but lets other tasks run between checks. It measures real time, even if the runtime's clock is
/// paused, and does not interrupt a check that hangs.
pub async fn wait_for_async<A: Attempt>(what: &str, limit: Limit, mut check: impl AsyncFnMut() -> A) -> A::Value {
    let started = Instant::now();
    loop {
        let last_seen = match check().await.into_result() {
            Ok(value) => return value,
            Err(last_seen) => last_seen,
        };
        match limit.next_pause(started, what, last_seen) {
            Ok(pause) => sleep(pause).await,
            Err(timed_out) => fail_test(&timed_out),
        }
    }
}

/// How long to wait in all, and how long to pause between checks. The pause is 10 ms unless it is set.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    total: Duration,
    pause: Duration,
}

impl Limit {
    pub const fn of(total: Duration) -> Self {
        Self { total, pause: Duration::from_millis(10) }
    }

    pub const fn secs(seconds: u64) -> Self {
        Self::of(Duration::from_secs(seconds))
    }

    /// The time that is left until `deadline`, for several waits that share one limit.
    pub fn until(deadline: Instant) -> Self {
        Self::of(deadline.saturating_duration_since(Instant::now()))
    }

    pub const fn every_ms(self, milliseconds: u64) -> Self {
        Self { pause: Duration::from_millis(milliseconds), ..self }
    }

    /// For checks that block by themselves, such as a request with a timeout.
    pub const fn without_pause(self) -> Self {
        self.every_ms(0)
    }

    /// The pause after a failed check. It never extends beyond the limit.
    fn next_pause(self, started: Instant, what: &str, last_seen: Option<String>) -> Result<Duration, TimedOut> {
        let left = self.total.saturating_sub(started.elapsed());
        if left.is_zero() {
            return Err(TimedOut { what: what.to_owned(), waited: self.total, last_seen });
        }
        Ok(self.pause.min(left))
    }
}

/// What a check returns. `true`, `Some` and `Ok` end the wait. The last `Err` is shown if the wait times out.
pub trait Attempt {
    type Value;

    /// The value, or else a description of what the check saw, if it has one.
    fn into_result(self) -> Result<Self::Value, Option<String>>;
}

impl Attempt for bool {
    type Value = ();

    fn into_result(self) -> Result<(), Option<String>> {
        if self { Ok(()) } else { Err(None) }
    }
}

impl<T> Attempt for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, Option<String>> {
        self.ok_or(None)
    }
}

impl<T, E: Display> Attempt for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, Option<String>> {
        self.map_err(|error| Some(error.to_string()))
    }
}

/// The limit passed before a check succeeded.
#[derive(Debug)]
pub struct TimedOut {
    what: String,
    waited: Duration,
    last_seen: Option<String>,
}

impl Display for TimedOut {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "waited {:?} for {}", self.waited, self.what)?;
        match &self.last_seen {
            Some(last_seen) => write!(formatter, "; last saw: {last_seen}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for TimedOut {}

#[track_caller]
fn fail_test(timed_out: &TimedOut) -> ! {
    panic!("{timed_out}")
}

/// Sleeps on any async runtime: a short-lived thread wakes the task.
async fn sleep(duration: Duration) {
    let end = Instant::now() + duration;
    poll_fn(|context| {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Poll::Ready(());
        }
        let waker = context.waker().clone();
        thread::spawn(move || {
            thread::sleep(left);
            waker.wake();
        });
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::sync::{Arc, mpsc};
    use std::task::{Context, Wake, Waker};

    struct Notify(mpsc::Sender<()>);

    impl Wake for Notify {
        fn wake(self: Arc<Self>) {
            // The future may have finished already.
            let _ = self.0.send(());
        }
    }

    fn block_on<F: Future>(future: F) -> F::Output {
        let (sender, woken) = mpsc::channel();
        let waker = Waker::from(Arc::new(Notify(sender)));
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return output;
            }
            woken.recv_timeout(Duration::from_secs(60)).expect("the task is woken");
        }
    }

    #[test]
    fn the_first_value_ends_the_wait() {
        let mut answers = [None, None, Some(7), Some(8)].into_iter();
        assert_eq!(wait_for("a number", Limit::secs(60), || answers.next().unwrap()), 7);
    }

    #[test]
    fn the_first_value_ends_the_async_wait() {
        let mut answers = [None, None, Some(7), Some(8)].into_iter();
        assert_eq!(block_on(wait_for_async("a number", Limit::secs(60), async || answers.next().unwrap())), 7);
    }

    #[test]
    fn a_condition_is_checked_even_if_no_time_is_left() {
        assert!(try_wait_for("nothing", Limit::secs(0), || true).is_ok());
    }

    #[test]
    fn a_timeout_names_the_condition_and_the_last_error() {
        let limit = Limit::of(Duration::from_millis(20));
        let timed_out = try_wait_for("the server", limit, || Err::<(), _>("refused")).unwrap_err();
        assert_eq!(timed_out.to_string(), "waited 20ms for the server; last saw: refused");
    }

    #[test]
    #[should_panic(expected = "waited 0ns for the server")]
    fn a_timeout_fails_the_test() {
        wait_for("the server", Limit::secs(0), || false);
    }

    #[test]
    #[should_panic(expected = "waited 0ns for the server")]
    fn an_async_timeout_fails_the_test() {
        block_on(wait_for_async("the server", Limit::secs(0), async || false));
    }
}
