//! Decides when a connection without a request is closed.
//!
//! Each connection has one timer that checks every few seconds, so that a request does not have to set or reset any.

use crate::clock::now;
use crate::http::forwarded::Peer;
use crate::worker::Worker;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The longest idle time of any client while the worker is at its connection limit, and new clients may be waiting.
const IDLE_SECONDS_AT_CONNECTION_LIMIT: u32 = 75;

pub struct IdleTimer<'a> {
    worker: &'a Worker,
    peer: &'a Peer,
    sleep: Pin<Box<Sleep>>,
}

impl<'a> IdleTimer<'a> {
    pub fn new(worker: &'a Worker, peer: &'a Peer) -> Self {
        Self { worker, peer, sleep: Box::pin(sleep(CHECK_INTERVAL)) }
    }

    /// Is ready when the connection should be closed. `idle_since` returns `None` while the connection has a request.
    #[inline]
    pub fn poll_expired(&mut self, cx: &mut Context<'_>, idle_since: impl Fn() -> Option<u32>) -> Poll<()> {
        loop {
            ready!(self.sleep.as_mut().poll(cx));
            self.sleep.as_mut().reset(Instant::now() + CHECK_INTERVAL);
            let configured = self.worker.options.idle_max(self.peer.address.ip());
            let limit = limit(configured, self.worker.is_at_connection_limit());
            let is_idle = idle_since().is_some_and(|since| now() - since > limit);
            if is_idle || self.worker.is_closing() || self.peer.is_obsolete() {
                return Poll::Ready(());
            }
        }
    }
}

/// The maximum idle time in seconds.
fn limit(configured: Duration, is_at_connection_limit: bool) -> u32 {
    let seconds = u32::try_from(configured.as_secs()).unwrap_or(u32::MAX);
    if is_at_connection_limit { seconds.min(IDLE_SECONDS_AT_CONNECTION_LIMIT) } else { seconds }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_idle_timeout_is_shorter_at_the_connection_limit() {
        let limits = |seconds| {
            [false, true].map(|is_at_connection_limit| limit(Duration::from_secs(seconds), is_at_connection_limit))
        };
        assert_eq!([limits(620), limits(5)], [[620, 75], [5, 5]]);
    }
}
