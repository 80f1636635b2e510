//! Decides when a connection without a request is closed. One timer looks every few seconds, so a request sets none.

use crate::clock::now;
use crate::http::forwarded::Peer;
use crate::worker::Worker;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum idle time while other clients are waiting for a free connection; applies to all clients.
const IDLE_SECS_WHEN_FULL: u32 = 75;

pub struct IdleTimer<'a> {
    worker: &'a Worker,
    peer: &'a Peer,
    sleep: Pin<Box<Sleep>>,
}

impl<'a> IdleTimer<'a> {
    pub fn new(worker: &'a Worker, peer: &'a Peer) -> Self {
        Self { worker, peer, sleep: Box::pin(sleep(CHECK_INTERVAL)) }
    }

    /// Waits until the connection should be closed. `idle_since` tells since when it has had no request.
    #[inline]
    pub fn poll_expired(&mut self, cx: &mut Context<'_>, idle_since: impl Fn() -> Option<u32>) -> Poll<()> {
        loop {
            ready!(self.sleep.as_mut().poll(cx));
            self.sleep.as_mut().reset(Instant::now() + CHECK_INTERVAL);
            let limit = limit(self.worker.options.idle_max(self.peer.address.ip()), self.worker.is_full());
            let is_idle = idle_since().is_some_and(|since| now() - since > limit);
            if is_idle || self.worker.is_closing() || self.peer.is_obsolete() {
                return Poll::Ready(());
            }
        }
    }
}

/// The maximum idle time in seconds.
fn limit(configured: Duration, is_full: bool) -> u32 {
    let seconds = u32::try_from(configured.as_secs()).unwrap_or(u32::MAX);
    if is_full { seconds.min(IDLE_SECS_WHEN_FULL) } else { seconds }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_idle_timeout_is_shorter_at_the_connection_limit() {
        let limits = |seconds| [false, true].map(|is_full| limit(Duration::from_secs(seconds), is_full));
        assert_eq!([limits(620), limits(5)], [[620, 75], [5, 5]]);
    }
}
