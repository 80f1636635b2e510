//! Time limits for operations that make no progress. An operation that does not have to wait sets no timer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

/// Longest time for which a client may send nothing of a request's body, or read nothing of a response.
const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The default has no limit.
#[derive(Default)]
pub struct StallTimer {
    is_limited: bool,
    is_running: bool,
    sleep: Option<Pin<Box<Sleep>>>,
}

impl StallTimer {
    pub fn for_client() -> Self {
        Self { is_limited: true, ..Self::default() }
    }

    /// Turns an operation that has been pending for too long into an error of the kind `TimedOut`.
    #[inline]
    pub fn check<T, E: From<io::Error>>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<Result<T, E>>,
    ) -> Poll<Result<T, E>> {
        if polled.is_ready() {
            self.is_running = false;
            return polled;
        }
        if !self.is_limited {
            return Poll::Pending;
        }
        self.poll_expired(cx).map(|()| Err(io::Error::from(io::ErrorKind::TimedOut).into()))
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(sleep(CLIENT_STALL_TIMEOUT)));
        if !std::mem::replace(&mut self.is_running, true) {
            sleep.as_mut().reset(Instant::now() + CLIENT_STALL_TIMEOUT);
        }
        sleep.as_mut().poll(cx)
    }
}
