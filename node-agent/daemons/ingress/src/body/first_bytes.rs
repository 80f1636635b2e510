//! Waits a moment for the first bytes of a response's body, so that its head does not leave in a packet of its own.
//!
//! Many servers write head and body separately. Passing both on would cost the client and this proxy a second packet,
//! its acknowledgement and a wake-up. All waits of a thread end with one shared timer, because the runtime makes system
//! calls for each timer that is due sooner than its others.

use crate::body::{Source, StreamError};
use std::cell::RefCell;
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::sleep;

/// The longest wait. It exceeds the kernel's usual tick, so the hardware's timer need not be set for it.
const WAIT_MAX: Duration = Duration::from_millis(5);

thread_local! {
    static WAITING: RefCell<Waiting> = RefCell::default();
}

#[derive(Default)]
struct Waiting {
    /// How often the timer has expired.
    period: u64,
    /// Also those whose wait is over. The timer runs while there are any.
    wakers: Vec<Waker>,
}

/// Ends the period when it is dropped, which also happens if the runtime stops first.
struct Period;

impl Drop for Period {
    fn drop(&mut self) {
        // The list is gone if the thread is exiting.
        let wakers = WAITING.try_with(|waiting| {
            let mut waiting = waiting.borrow_mut();
            waiting.period += 1;
            std::mem::take(&mut waiting.wakers)
        });
        for waker in wakers.unwrap_or_default() {
            waker.wake();
        }
    }
}

/// Returns when the body has data or has failed, or after at most [`WAIT_MAX`].
#[inline]
pub fn wait_for_first_bytes(body: &mut Source<'_>) -> impl Future<Output = Result<(), StreamError>> {
    let mut joined = None;
    poll_fn(move |cx| {
        if let Poll::Ready(outcome) = body.poll_ready(cx) {
            return Poll::Ready(outcome);
        }
        let period = *joined.get_or_insert_with(|| join_period(cx.waker()));
        if WAITING.with_borrow(|waiting| waiting.period == period) { Poll::Pending } else { Poll::Ready(Ok(())) }
    })
}

/// Has the task woken at the end of the current period, and returns that period's number.
fn join_period(waker: &Waker) -> u64 {
    let (period, is_first) = WAITING.with_borrow_mut(|waiting| {
        waiting.wakers.push(waker.clone());
        (waiting.period, waiting.wakers.len() == 1)
    });
    if is_first {
        let running = Period;
        spawn_local(async move {
            sleep(WAIT_MAX).await;
            drop(running);
        });
    }
    period
}
