//! A minimum transfer rate for request bodies. A large body may take long, and so may its handler; only the time for
//! which the handler waits for the client counts.

use axum::BoxError;
use axum::body::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

/// How long a client may keep the reader waiting in total, besides a second for each [`BYTES_PER_SECOND_MIN`].
const WAIT_MAX: Duration = Duration::from_secs(30);
const BYTES_PER_SECOND_MIN: u64 = 1024;

#[derive(Debug, thiserror::Error)]
#[error("timed out reading the request body: it arrives too slowly; retry over a faster connection")]
struct TooSlow;

pub(crate) struct MinRateBody<B> {
    body: B,
    bytes: u64,
    waited: Duration,
    /// Since when the reader waits, and for how long at most.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl<B> MinRateBody<B> {
    pub fn new(body: B) -> Self {
        Self { body, bytes: 0, waited: Duration::ZERO, waiting: None }
    }

    fn time_left(&self) -> Duration {
        (WAIT_MAX + Duration::from_secs(self.bytes / BYTES_PER_SECOND_MIN)).saturating_sub(self.waited)
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Body for MinRateBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            if let Some((since, _)) = self.waiting.take() {
                self.waited += since.elapsed();
            }
            let frame = frame.map(|frame| frame.map_err(Into::into));
            let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
            self.bytes += data.map_or(0, |data| data.len() as u64);
            return Poll::Ready(frame);
        }
        let time_left = self.time_left();
        let (_, end) = self.waiting.get_or_insert_with(|| (Instant::now(), Box::pin(sleep(time_left))));
        ready!(end.as_mut().poll(context));
        Poll::Ready(Some(Err(TooSlow.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body as Whole;
    use futures::{StreamExt, stream};
    use std::convert::Infallible;

    /// Reads a body of `parts` parts of 8 KiB, with this much time before each.
    async fn read(parts: usize, pause: Duration) -> Result<usize, axum::Error> {
        let part = move |_| async move {
            sleep(pause).await;
            Ok::<_, Infallible>(vec![0; 8192])
        };
        let body = Whole::from_stream(stream::iter(0..parts).then(part));
        let read = axum::body::to_bytes(Whole::new(MinRateBody::new(body)), usize::MAX).await;
        read.map(|bytes| bytes.len())
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_may_take_as_long_as_it_keeps_coming() {
        assert_eq!(read(1000, Duration::from_secs(7)).await.unwrap(), 1000 * 8192);
        assert!(read(1, Duration::from_secs(31)).await.unwrap_err().to_string().contains("too slowly"));
        assert!(read(1000, Duration::from_secs(9)).await.is_err(), "below the minimum rate");
    }
}
