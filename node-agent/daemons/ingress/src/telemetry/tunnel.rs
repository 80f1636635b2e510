//! Counts the bytes of a tunnel or passthrough connection while it lasts, which may be days.

use crate::body::{CopyError, Progress};
use crate::clock;
use crate::telemetry::record::{Cause, Edge};
use crate::telemetry::stats::Stats;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// Runs `tunnel`, whose directions advance `uploaded` and `downloaded`. Returns why it has ended, unless both sides
/// have closed it.
///
/// It sets no timer: bytes are counted when more arrive in a later second, and at the end.
pub async fn metered(
    stats: &Stats,
    edge: Edge<'_>,
    [uploaded, downloaded]: [&Progress; 2],
    mut tunnel: Pin<&mut impl Future<Output = Result<(), CopyError>>>,
) -> Option<Cause> {
    let mut counted = [0, 0];
    let mut counted_at = 0;
    poll_fn(|cx| {
        let polled = tunnel.as_mut().poll(cx);
        if polled.is_ready() || counted_at != clock::now() {
            let bytes = [uploaded.bytes.get(), downloaded.bytes.get()];
            stats.update_edge(edge, |slot| {
                slot.counters.bytes_in += bytes[0] - counted[0];
                slot.counters.bytes_out += bytes[1] - counted[1];
                slot.counters.resets += u64::from(matches!(polled, Poll::Ready(Err(_))));
            });
            counted = bytes;
            counted_at = clock::now();
        }
        polled.map(|ended| ended.err().map(|_| Cause::Reset))
    })
    .await
}
