//! Detects idle and stalled client connections. Activity is recorded with a single store, and a
//! watchdog checks it every few seconds. A timer for each request would cost more than routing it.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

/// Time limit for a request's header from its first byte on, against clients that send it extremely
/// slowly.
const HEADER_TIMEOUT_SECS: u32 = 10;
/// Maximum idle time while other clients are waiting for a free connection; applies to all clients.
const IDLE_SECS_WHEN_FULL: u32 = 75;
/// Longest time without progress in reading a request's body or sending a response.
pub const STALL_TIMEOUT_SECS: u32 = 60;
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Seconds since the process started, plus one; 0 stands for never.
pub fn now() -> u32 {
    static BEGAN: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    u32::try_from(BEGAN.get_or_init(Instant::now).elapsed().as_secs()).unwrap_or(u32::MAX - 1) + 1
}

#[derive(Debug, Default)]
pub struct Activity {
    /// Counts towards the maximum number of connections until everything of this one has ended.
    _permit: Option<OwnedSemaphorePermit>,
    /// Number of requests that are being answered.
    active: AtomicU32,
    /// When the connection became idle.
    idle_since: AtomicU32,
    /// Maximum idle time in seconds.
    idle_max: u32,
    /// When the first byte of a request's header arrived. Not used for HTTP/2, where idle clients send
    /// frames, too.
    header_since: AtomicU32,
    is_http2: AtomicBool,
    /// Since when the next byte of a body has been expected.
    body_since: AtomicU32,
    /// Since when the client has not read any of the pending data.
    unread_since: AtomicU32,
}

impl Activity {
    pub fn new(permit: OwnedSemaphorePermit, idle_max: Duration) -> Arc<Self> {
        let idle_max = u32::try_from(idle_max.as_secs()).unwrap_or(u32::MAX);
        let activity = Self { _permit: Some(permit), idle_max, ..Self::default() };
        activity.idle_since.store(now(), Relaxed);
        Arc::new(activity)
    }

    pub fn begin(&self, is_http2: bool) {
        self.active.fetch_add(1, Relaxed);
        self.is_http2.store(is_http2, Relaxed);
        self.header_since.store(0, Relaxed);
    }

    pub fn end(&self) {
        if self.active.fetch_sub(1, Relaxed) == 1 {
            self.idle_since.store(now(), Relaxed);
            self.body_since.store(0, Relaxed);
        }
    }

    fn is_idle(&self) -> bool {
        self.active.load(Relaxed) == 0
    }

    fn on_read(&self, bytes: &[u8]) {
        if !self.is_idle() || self.is_http2.load(Relaxed) {
            return;
        }
        // HTTP/2 begins with this (RFC 9113 section 3.4). Its clients may connect long before their first request.
        if bytes.starts_with(b"PRI ") { self.is_http2.store(true, Relaxed) } else { mark(&self.header_since) }
    }

    /// Resolves when the connection should be closed. `permits` counts the free connections.
    pub async fn timed_out(&self, permits: &Semaphore) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.is_timed_out(now(), permits.available_permits() == 0) {
                return;
            }
        }
    }

    fn is_timed_out(&self, now: u32, is_full: bool) -> bool {
        let exceeds = |since: &AtomicU32, limit: u32| {
            let since = since.load(Relaxed);
            since != 0 && now.saturating_sub(since) > limit
        };
        let idle_max = if is_full { self.idle_max.min(IDLE_SECS_WHEN_FULL) } else { self.idle_max };
        exceeds(&self.unread_since, STALL_TIMEOUT_SECS)
            || if self.is_idle() {
                exceeds(&self.header_since, HEADER_TIMEOUT_SECS) || exceeds(&self.idle_since, idle_max)
            } else {
                exceeds(&self.body_since, STALL_TIMEOUT_SECS)
            }
    }
}

fn mark(since: &AtomicU32) {
    if since.load(Relaxed) == 0 {
        since.store(now(), Relaxed);
    }
}

/// Tracks a request's body for the watchdog.
#[derive(Debug)]
pub struct BodyTimer {
    activity: Arc<Activity>,
    is_running: bool,
}

impl BodyTimer {
    pub fn of(activity: Arc<Activity>) -> Self {
        Self { activity, is_running: false }
    }

    pub fn start(&mut self) {
        self.is_running = true;
        mark(&self.activity.body_since);
    }

    pub fn stop(&mut self) {
        self.is_running = false;
        self.activity.body_since.store(0, Relaxed);
    }
}

impl Drop for BodyTimer {
    /// A canceled request no longer waits for its body; other requests on the connection continue.
    fn drop(&mut self) {
        if self.is_running {
            self.stop();
        }
    }
}

/// A client's stream that records its activity.
pub struct TrackedStream<S> {
    pub stream: S,
    pub activity: Arc<Activity>,
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if buffer.filled().len() > before {
            self.activity.on_read(&buffer.filled()[before..]);
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> TrackedStream<S> {
    fn on_write<T>(&self, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match written {
            Poll::Pending => mark(&self.activity.unread_since),
            Poll::Ready(_) => self.activity.unread_since.store(0, Relaxed),
        }
        written
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TrackedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.on_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.on_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Runs futures on the current thread, as an executor for hyper.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalExecutor;

impl<F: Future + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        tokio::task::spawn_local(future);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_idle_timeout_is_shorter_at_the_connection_limit() {
        let activity = Activity { idle_since: AtomicU32::new(1), idle_max: 620, ..Activity::default() };
        let is_timed_out = |now| (activity.is_timed_out(now, false), activity.is_timed_out(now, true));
        assert_eq!([70, 100, 700].map(is_timed_out), [(false, false), (false, true), (true, true)]);
    }

    #[test]
    fn the_header_timeout_starts_with_the_first_byte() {
        let is_timed_out = |first: &[u8]| {
            let activity = Activity { idle_since: AtomicU32::new(now()), idle_max: 75, ..Activity::default() };
            activity.on_read(first);
            activity.is_timed_out(now() + HEADER_TIMEOUT_SECS + 1, false)
        };
        assert!(is_timed_out(b"GET / HTTP/1.1\r\n") && !is_timed_out(b"PRI * HTTP/2.0\r\n"));
    }

    #[test]
    fn a_cancelled_upload_stops_its_timer() {
        let activity = Arc::new(Activity::default());
        let mut upload = BodyTimer::of(Arc::clone(&activity));
        upload.start();
        assert_ne!(activity.body_since.load(Relaxed), 0);
        drop(upload);
        assert_eq!(activity.body_since.load(Relaxed), 0);
    }
}
