//! Ends a connection on which nothing has arrived for too long.
//!
//! HTTP/2 pings make a live peer send something. But hyper accepts only the ping's own answer, which may wait behind
//! megabytes of messages. Here, any received byte is a sign of life.

use parking_lot::Mutex;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// For hyper's own check. It ends a connection that cannot write, and so is no longer read.
pub const PING_TIMEOUT: Duration = Duration::from_secs(30);
/// A timer that fires later than this shows that our own process is overloaded, and may not have seen what has arrived.
const LATENESS_MAX: Duration = Duration::from_millis(250);
/// How long the peer then has in addition.
const EXTENSION: Duration = Duration::from_secs(1);

/// Time that is added to a connection's limit, and can be changed while it is open.
#[derive(Clone, Default)]
pub struct Patience(Arc<Mutex<Duration>>);

impl Patience {
    pub fn set(&self, time: Duration) {
        *self.0.lock() = time;
    }
}

pub struct SilenceLimit {
    limit: Duration,
    patience: Patience,
    last_read_at: Instant,
    /// Created by the first read that waits, so that it belongs to the runtime that serves the connection.
    timer: Option<Pin<Box<Sleep>>>,
}

impl SilenceLimit {
    pub fn new(limit: Duration) -> Self {
        Self::with_patience(limit, Patience::default())
    }

    pub(super) fn with_patience(limit: Duration, patience: Patience) -> Self {
        Self { limit, patience, last_read_at: Instant::now(), timer: None }
    }

    /// Passes on the result of a read, or an error if the read has waited for too long.
    pub fn check(&mut self, context: &mut Context<'_>, read: Poll<io::Result<()>>) -> Poll<io::Result<()>> {
        if read.is_ready() {
            self.last_read_at = Instant::now();
            return read;
        }
        let limit = self.limit + *self.patience.0.lock();
        let deadline = self.last_read_at + limit;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        loop {
            ready!(timer.as_mut().poll(context));
            let now = Instant::now();
            if now.saturating_duration_since(timer.deadline()) > LATENESS_MAX {
                timer.as_mut().reset(deadline.max(now + EXTENSION));
            } else if now < deadline {
                timer.as_mut().reset(deadline);
            } else {
                let message = format!("the peer has sent nothing for {} s", limit.as_secs());
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
            }
        }
    }
}

/// A stream whose reads have a [`SilenceLimit`].
pub(super) struct Watched<S> {
    pub stream: S,
    pub silence: SilenceLimit,
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, into);
        self.silence.check(context, read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::{advance, sleep};

    const LIMIT: Duration = Duration::from_secs(3);

    #[tokio::test(start_paused = true)]
    async fn the_limit_counts_from_the_last_byte() {
        let began = Instant::now();
        let (stream, mut peer) = duplex(16);
        tokio::spawn(async move {
            for _ in 0..5 {
                sleep(Duration::from_secs(2)).await;
                peer.write_all(b"x").await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        let mut read = Vec::new();
        let ended = Watched { stream, silence: SilenceLimit::new(LIMIT) }.read_to_end(&mut read).await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!((read.len(), began.elapsed()), (5, Duration::from_secs(10) + LIMIT));
    }

    #[tokio::test(start_paused = true)]
    async fn patience_extends_a_wait_that_has_begun() {
        let began = Instant::now();
        let (stream, _peer) = duplex(16);
        let patience = Patience::default();
        let mut watched = Watched { stream, silence: SilenceLimit::with_patience(LIMIT, patience.clone()) };
        let (read, ()) = tokio::join!(biased; watched.read_u8(), async { patience.set(Duration::from_secs(5)) });
        assert_eq!(read.unwrap_err().to_string(), "the peer has sent nothing for 8 s");
        assert_eq!(began.elapsed(), Duration::from_secs(8));
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_that_was_itself_late_waits_once_more() {
        let (stream, _peer) = duplex(16);
        let reading = tokio::spawn(async { Watched { stream, silence: SilenceLimit::new(LIMIT) }.read_u8().await });
        sleep(Duration::from_secs(1)).await;
        advance(Duration::from_secs(10)).await;
        let woken_at = Instant::now();
        assert!(reading.await.unwrap().is_err());
        assert_eq!(woken_at.elapsed(), EXTENSION);
    }
}
