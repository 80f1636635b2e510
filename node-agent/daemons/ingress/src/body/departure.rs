//! Notices that an HTTP/1 client has left while it waits for its response.
//!
//! The end of the client's stream does not say whether it has closed the connection or only its own direction. Those
//! that half-close do so together with their request, and those that give up do so later, so the time decides.

use crate::transport::Reader;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

/// A stream that ends within this time after its request is half-closed. It allows for one retransmission of the FIN.
const HALF_CLOSE_WINDOW: Duration = Duration::from_millis(250);
/// Interval for checking whether a client that seemed to half-close has reset the connection.
const RESET_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub enum Departure {
    #[default]
    Unwatched,
    WaitingSince(Instant),
    HalfClosed(Pin<Box<Sleep>>),
}

impl Departure {
    /// Is ready when the client has left. Call this once its request has been read. A client that has sent further data,
    /// such as a pipelined request, counts as still present.
    #[inline]
    pub fn poll(&mut self, cx: &mut Context<'_>, reader: &mut Reader<'_>) -> Poll<()> {
        if !reader.buffered().is_empty() {
            return Poll::Pending;
        }
        loop {
            match self {
                Self::Unwatched => *self = Self::WaitingSince(Instant::now()),
                Self::WaitingSince(since) => match ready!(reader.poll_fill(cx)) {
                    Ok(1..) => return Poll::Pending,
                    Ok(0) if since.elapsed() <= HALF_CLOSE_WINDOW => {
                        *self = Self::HalfClosed(Box::pin(sleep(RESET_CHECK_INTERVAL)));
                    }
                    Ok(0) | Err(_) => return Poll::Ready(()),
                },
                // If the client is gone after all, it answers the response or a keepalive probe with a reset.
                Self::HalfClosed(timer) => {
                    ready!(timer.as_mut().poll(cx));
                    if reader.is_reset() {
                        return Poll::Ready(());
                    }
                    timer.as_mut().reset(Instant::now() + RESET_CHECK_INTERVAL);
                }
            }
        }
    }
}
