//! Holds a request or a passthrough connection while its service starts from zero.

use crate::http::reply::Reply;
use crate::log_failure;
use crate::telemetry::record::Cause;
use crate::waiting::{WAITING, Waiter};
use crate::worker::Worker;
use http_codec::{Framing, RequestHead, Version};
use route_tags::Sleeping;
use std::sync::Arc;

/// The most that an HTTP/2 client can send of a body that nobody reads.
const STREAM_WINDOW_BYTES: u64 = 1 << 20;
const RETRY_AFTER_SECONDS: &str = "5";

/// Waits until `awake` returns something, which it is asked to with each new routing table. `bytes` is the memory that
/// the request holds meanwhile.
pub async fn until_awake<T>(
    worker: &Worker,
    sleeping: &Sleeping,
    bytes: usize,
    awake: impl Fn() -> Option<T>,
) -> Result<T, Cause> {
    let service = &sleeping.target.service;
    let Some(_place) = WAITING.enter(Waiter { service: Arc::clone(service), caller: "".into() }, bytes) else {
        log_failure!("refused a request: too many are waiting for service `{service}` to start");
        return Err(Cause::TooManyWaiting);
    };
    let wait = async {
        loop {
            if let Some(found) = awake() {
                return Ok(found);
            }
            // The agent talks only to this process's successor, so the instance would never be seen here.
            if worker.is_shutting_down() {
                log_failure!("stopped waiting for service `{service}` to start: the ingress is being replaced");
                return Err(Cause::WakeInterrupted);
            }
            worker.table_changed.notified().await;
        }
    };
    tokio::time::timeout(sleeping.timeout, wait).await.unwrap_or_else(|_| {
        log_failure!("timed out waiting for service `{service}` to start; see `meshctl job status`");
        Err(Cause::WakeTimeout)
    })
}

/// The memory that a waiting request can take. The body of an HTTP/1 request stays in the socket.
pub fn request_bytes(request: &RequestHead) -> usize {
    let headers: usize = request.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    let body = match request.framing {
        _ if request.version != Version::Http2 || request.framing.is_empty() => 0,
        Framing::Length(length) => length.min(STREAM_WINDOW_BYTES),
        _ => STREAM_WINDOW_BYTES,
    };
    request.target.len() + headers + body as usize
}

/// The reply to a request that can wait no longer.
pub fn still_starting(cause: Cause) -> Reply {
    let mut reply = Reply::text(503, "the service is starting; try again\n").because(cause);
    reply.headers.set("retry-after", RETRY_AFTER_SECONDS);
    reply
}
