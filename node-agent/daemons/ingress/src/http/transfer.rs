//! One attempt: sends a request to an instance, and streams the response to the client.
//!
//! ```text
//! upload:    send the head ─> copy the request's body ─> watch for the client to close
//! download:  wait for the final head ─> retry or accept it ─> send it to the client ─> copy the response's body
//! ```
//!
//! The client's task does all of this, and owns the instance's connection meanwhile. The upload runs concurrently with
//! the download, because an instance may answer before it has read the request or, as with gRPC, while it reads it.

use crate::auth::RenewedCookies;
use crate::body::{
    CopyError, Progress, Replay, Sink, Source, StreamError, copy, copy_compressed, copy_recorded, tunnel,
    wait_for_first_bytes,
};
use crate::filters::Context;
use crate::http::client::{Client, Disposition, Responder};
use crate::http::exchange::{Exchange, Messages, grpc_status, is_discardable, is_grpc};
use crate::http::plan::{Plan, TimeLimits};
use crate::log_failure;
use crate::telemetry::record::{Cause, http_equivalent};
use crate::telemetry::stats::Event;
use crate::telemetry::tunnel::metered;
use crate::transport::StallTimer;
use crate::upstream::{PooledConnection, Receiver};
use crate::worker::Worker;
use http_codec::{Framing, Headers, OutgoingRequest, ParseError, RequestHead, ResponseHead, Version, name};
use route_tags::{RouteNode, Target};
use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io::ErrorKind;
use std::pin::{Pin, pin};
use std::task::{self, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

/// How many responses with a status from 100 to 199 may precede the final one.
const INFORMATIONAL_RESPONSES_MAX: usize = 32;

/// Where a request is sent, and how.
#[derive(Clone, Copy)]
pub struct Attempt<'a> {
    pub route: &'a RouteNode,
    pub target: &'a Target,
    /// The headers to send instead of the request's own.
    pub headers: Option<&'a Headers>,
    pub cookies: &'a RenewedCookies,
    /// Whether the client has asked to switch protocols, so that the status 101 is a valid answer.
    pub may_upgrade: bool,
    pub has_filters: bool,
    /// The time limit for the response's head.
    pub timeout: Option<Duration>,
    pub earlier_attempts: usize,
}

/// Why an attempt has ended before the client got a response. A later failure cannot be retried, and only decides the
/// [`Disposition`].
pub enum Failure {
    /// No part of the request has reached the instance.
    Unsent(ErrorKind),
    /// The instance has closed the connection, or has sent something that is not a valid response.
    Instance(StreamError),
    /// The instance has not answered in time.
    Timeout,
    /// The instance has answered with a status that the request's plan retries.
    RetriableStatus(u16),
    /// The client has left, stalled, or sent an invalid body.
    Client(StreamError),
}

/// The state of the request's body.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Upload {
    Running,
    Complete,
    /// The instance has stopped reading. Its response, or the lack of one, tells why.
    Refused,
}

/// How an attempt has ended in which the instance responded.
enum Completion {
    /// The response was passed on, as far as possible. `is_reusable` is about the connection to the instance.
    Answered { disposition: Disposition, is_reusable: bool },
    /// The instance has agreed to an upgrade. The client has not been told yet.
    SwitchingProtocols,
}

/// Makes one attempt on `connection`, and returns the connection to the pool if it can carry another request.
pub async fn transfer(
    exchange: &mut Exchange<'_>,
    client: &mut Client<'_>,
    attempt: &Attempt<'_>,
    mut connection: PooledConnection,
) -> Result<Disposition, Failure> {
    exchange.ending.is_via_mesh = connection.lease.is_via_mesh();

    // Ask for the body only now that there is an instance to take it, and only on the first such attempt.
    if std::mem::take(&mut exchange.awaits_continue) {
        Box::pin(send_continue(&mut client.responder)).await.map_err(Failure::Client)?;
    }

    // Both sides of a gRPC stream may be silent for as long as they like.
    let request = &exchange.messages.request;
    if attempt.target.rules.upstream.is_http2() && is_grpc(request) {
        client.body.timer = StallTimer::default();
    }

    let completion = {
        let (mut to_instance, receiver) = send_head(&mut connection, request, attempt)?;
        stream_bodies(exchange, client, attempt, &mut to_instance, receiver).await?
    };
    match completion {
        Completion::Answered { disposition, is_reusable } => {
            if is_reusable && !connection.release() {
                log_failure!("instance {} sent more than its response; closing the connection", attempt.target.address);
                exchange.worker.stats.count(&attempt.route.name, Event::MalformedResponse);
            }
            Ok(disposition)
        }
        Completion::SwitchingProtocols => Box::pin(switch_protocols(exchange, client, attempt, connection)).await,
    }
}

async fn send_continue(responder: &mut Responder<'_>) -> Result<(), StreamError> {
    responder.send_informational(&mut ResponseHead { status: 100, ..ResponseHead::default() }).await
}

/// Begins the request, with the path and host that the instance expects.
fn send_head<'c>(
    connection: &'c mut PooledConnection,
    request: &RequestHead,
    attempt: &Attempt<'_>,
) -> Result<(Sink<'c>, Receiver<'c>), Failure> {
    let target = attempt.target;
    let (path, query) = request.path_and_query();
    let outgoing = OutgoingRequest {
        method: &request.method,
        host: &target.host_header(&request.host),
        path: &target.rules.path(path),
        query,
        headers: attempt.headers.unwrap_or(&request.headers),
        framing: request.framing,
    };
    connection.send_head(&outgoing, target).map_err(|error| match error {
        // The request cannot be expressed in HTTP/2, so it would fail at any instance.
        StreamError::Malformed(_) => Failure::Client(error),
        _ => {
            log_failure!("failed to send a request to instance {}: {error}", target.address);
            Failure::Unsent(ErrorKind::ConnectionAborted)
        }
    })
}

/// Uploads the request's body while it waits for the response and passes that on.
///
/// The phases share one function because the upload borrows from it, and must be polled during all of them.
async fn stream_bodies(
    exchange: &mut Exchange<'_>,
    client: &mut Client<'_>,
    attempt: &Attempt<'_>,
    to_instance: &mut Sink<'_>,
    mut receiver: Receiver<'_>,
) -> Result<Completion, Failure> {
    let Exchange { worker, peer, messages, is_secure, status, uploaded, downloaded, replay, ending, plan, .. } =
        exchange;
    let Messages { request, response, hops } = &mut **messages;
    let Attempt { route, target, .. } = *attempt;
    let uploaded = &*uploaded;
    let downloaded = &*downloaded;
    let replay = &*replay;
    let plan = plan.as_deref();

    // Start the upload. Its future completes only with an error: the client has failed or left, or the plan's time has
    // run out. A successful upload shows in `upload_state` instead.
    let upload_state = Cell::new(Upload::Running);
    let mut sending = pin!(upload_body(&mut client.body, to_instance, uploaded, &upload_state, replay));
    let mut limits = plan.and_then(Plan::time_limits);
    let mut upload = pin!(within_limits(sending.as_mut(), &mut limits, [uploaded, downloaded]));

    // Wait for the final response's head, and pass on the informational responses before it.
    let mut timer = attempt.timeout.map(ResponseTimer::new);
    for informational_count in 0.. {
        poll_fn(|cx| {
            match upload.as_mut().poll(cx) {
                Poll::Ready(StreamError::Expired) => return Poll::Ready(Err(Failure::Timeout)),
                Poll::Ready(error) => return Poll::Ready(Err(Failure::Client(error))),
                Poll::Pending => {}
            }
            if let Poll::Ready(head) = receiver.poll_head(cx, &request.method, response) {
                return Poll::Ready(head.map_err(Failure::Instance));
            }
            if client.responder.poll_closed(cx).is_ready() {
                return Poll::Ready(Err(Failure::Client(StreamError::Closed)));
            }
            match &mut timer {
                Some(timer) => timer.poll_expired(cx, uploaded).map(|()| Err(Failure::Timeout)),
                None => Poll::Pending,
            }
        })
        .await?;
        if response.status >= 200 || (response.status == 101 && attempt.may_upgrade) {
            break;
        }
        if response.status == 101 || informational_count == INFORMATIONAL_RESPONSES_MAX {
            return Err(unexpected_status());
        }
        // The proxy has sent its own `100 Continue`, and HTTP/1.0 has no informational responses.
        if response.status != 100 && request.version != Version::Http10 {
            response.headers.remove_hop_by_hop();
            Box::pin(client.responder.send_informational(response)).await.map_err(Failure::Client)?;
        }
    }

    // Note what the head says about the instance's connection, before it is rewritten for the client's.
    let instance_keeps_alive = response.keep_alive;
    let instance_framing = response.framing;
    let new_protocol = response.headers.get(name::UPGRADE).filter(|_| response.status == 101).map(<[u8]>::to_vec);
    response.headers.remove_hop_by_hop();

    // This is the last chance to retry. If the response is accepted, the filters may edit and compress it.
    let effective_status = match plan {
        Some(plan) => accept_or_retry(worker, plan, attempt, response, replay.can_resend(request.framing))?,
        None => response.status,
    };
    replay.stop();
    let mut compressor = None;
    if attempt.has_filters {
        worker.filters.on_result(route, target, effective_status);
        let client = peer.client_address(hops, &worker.options);
        let context = Context { route, target, request, client, is_secure: *is_secure, is_retry: false };
        compressor = worker.filters.on_response(context, response).filter(|_| !instance_framing.is_empty());
        if compressor.is_some() {
            // The compressed length is not known in advance.
            response.framing = Framing::Chunked;
        }
    }

    attempt.cookies.add_to(&mut response.headers);

    if response.status == 101 {
        // The rest of the request's body could not be told from the first bytes of the new protocol.
        if upload_state.get() != Upload::Complete {
            return Err(unexpected_status());
        }
        response.headers.append(name::CONNECTION, "Upgrade");
        if let Some(protocol) = new_protocol {
            response.headers.append(name::UPGRADE, protocol);
        }
        return Ok(Completion::SwitchingProtocols);
    }

    // A body of known length normally follows at once. Streams, and clients that are still sending, get the head now.
    let mut body = receiver.into_body(instance_framing);
    let is_body_due = matches!(instance_framing, Framing::Length(1..)) && upload_state.get() == Upload::Complete;
    let first_bytes = if is_body_due { wait_for_first_bytes(&mut body).await } else { Ok(()) };

    // Send the head to the client. Its connection can stay open only if the rest of the request's body gets read,
    // either by the proxy, or by an instance that has accepted the request and keeps its own connection open.
    let instance_wants_body = response.status < 300 && instance_keeps_alive;
    let is_body_consumed =
        upload_state.get() == Upload::Complete || instance_wants_body || is_discardable(request.framing, uploaded);
    let closes_with_instance = !instance_keeps_alive && peer.inbound_session().is_some();
    let is_last_request = worker.is_shutting_down() || peer.ends_with_response() || closes_with_instance;
    let may_keep_alive = is_body_consumed && !is_last_request;
    let mut to_client = client.responder.start(request, response, may_keep_alive).map_err(Failure::Client)?;
    if peer.is_internal() {
        to_client.remove_time_limit();
    }
    *status = response.status;

    // Copy the response's body. From here on the client has a status, so no failure can be retried or reported.
    let copied = match (first_bytes, &mut compressor) {
        (Err(error), _) => Err(CopyError::Read(error)),
        (Ok(()), None) => download_during(upload.as_mut(), pin!(copy(&mut body, &mut to_client, downloaded))).await,
        (Ok(()), Some(compressor)) => {
            let mut download = Box::pin(copy_compressed(&mut body, &mut to_client, compressor, downloaded));
            download_during(upload.as_mut(), download.as_mut()).await
        }
    };
    if target.rules.upstream.is_http2() {
        ending.grpc_status = grpc_status(body.trailers().unwrap_or(&response.headers));
    }
    if let Err(error) = copied {
        ending.cause = Some(on_incomplete_response(worker, attempt, &error));
        to_client.abort(error.cause());
        if let CopyError::Read(_) = error {
            // What the instance sent before it failed is still delivered.
            let _ = to_client.flush().await;
        }
        // Without a length or chunks, a regular close would make the truncated body look complete. A client that has
        // stopped reading would never see a regular close.
        let needs_reset = response.framing == Framing::UntilClose || error.cause().is_timeout();
        let disposition = if needs_reset { Disposition::Reset } else { Disposition::Close };
        return Ok(Completion::Answered { disposition, is_reusable: false });
    }

    // The response is complete, but the instance may still be reading the request.
    let mut keep_alive = response.keep_alive;
    if instance_wants_body && upload_state.get() == Upload::Running {
        keep_alive &= finish_upload(upload.as_mut(), &upload_state).await.is_ok();
    }
    let disposition = if keep_alive { Disposition::KeepAlive } else { Disposition::Close };
    let is_reusable = instance_keeps_alive && upload_state.get() == Upload::Complete;
    Ok(Completion::Answered { disposition, is_reusable })
}

/// The failure of an instance that sends an informational response where none is allowed.
fn unexpected_status() -> Failure {
    Failure::Instance(ParseError::StartLine.into())
}

/// Applies the plan to a response's head. Returns the status that tells how the request went, which for a failed gRPC
/// call is not the 200 in its head.
fn accept_or_retry(
    worker: &Worker,
    plan: &Plan,
    attempt: &Attempt<'_>,
    response: &mut ResponseHead,
    can_resend: bool,
) -> Result<u16, Failure> {
    let effective_status = match grpc_status(&response.headers) {
        Some(code) if response.status == 200 => http_equivalent(code),
        _ => response.status,
    };
    // The budget is charged here, because the client gets this response if the budget is exhausted.
    if can_resend
        && plan.wants_retry(response, attempt.earlier_attempts)
        && worker.filters.try_spend_retry_budget(attempt.route, attempt.target)
    {
        return Err(Failure::RetriableStatus(effective_status));
    }
    plan.accept(response);
    Ok(effective_status)
}

/// Counts and logs a response that has not reached its end, and returns the cause for the request's record.
#[cold]
fn on_incomplete_response(worker: &Worker, attempt: &Attempt<'_>, error: &CopyError) -> Cause {
    let address = attempt.target.address;
    match error {
        CopyError::Read(error) => {
            log_failure!("failed to read the rest of a response from instance {address}: {error}");
            worker.stats.count(&attempt.route.name, Event::TruncatedResponse);
            Cause::Event(Event::TruncatedResponse)
        }
        CopyError::Write(error) => {
            let cause = match error {
                StreamError::Malformed(_) => Cause::Event(Event::MalformedRequest),
                StreamError::TooLarge => Cause::Event(Event::RequestTooLarge),
                StreamError::Expired => Cause::ResponseTimeout,
                _ if error.is_timeout() => {
                    worker.stats.count(&attempt.route.name, Event::SlowClient);
                    Cause::Event(Event::SlowClient)
                }
                _ => return Cause::ClientClosed,
            };
            log_failure!("failed to pass on the rest of a response from instance {address}: {error}");
            cause
        }
    }
}

/// Sends the request's body, and then watches the client. Returns only if the client fails or leaves.
async fn upload_body(
    body: &mut Source<'_>,
    sink: &mut Sink<'_>,
    progress: &Progress,
    state: &Cell<Upload>,
    replay: &Replay,
) -> StreamError {
    let copied = if replay.is_recording() {
        Box::pin(copy_recorded(body, sink, progress, replay)).await
    } else {
        copy(body, sink, progress).await
    };
    progress.is_reading.set(matches!(copied, Err(CopyError::Read(_))));
    match copied {
        Ok(()) => state.set(Upload::Complete),
        Err(CopyError::Write(_)) => state.set(Upload::Refused),
        Err(CopyError::Read(error)) => return error,
    }

    // The end of the client's connection cannot be seen behind a body that nobody reads.
    if !body.is_done() {
        return pending().await;
    }
    poll_fn(|cx| body.poll_closed(cx)).await;
    StreamError::Closed
}

/// Makes the upload also end when the plan's time runs out. Every phase polls the upload, and so obeys the limits.
fn within_limits<'a>(
    mut upload: Pin<&'a mut impl Future<Output = StreamError>>,
    limits: &'a mut Option<TimeLimits>,
    bodies: [&'a Progress; 2],
) -> impl Future<Output = StreamError> {
    poll_fn(move |cx| match (upload.as_mut().poll(cx), &mut *limits) {
        (Poll::Pending, Some(limits)) => limits.poll_expired(cx, bodies).map(|()| StreamError::Expired),
        (polled, _) => polled,
    })
}

/// Runs the download to its end while the upload goes on. An error of the upload ends the download.
fn download_during<'a>(
    mut upload: Pin<&'a mut impl Future<Output = StreamError>>,
    mut download: Pin<&'a mut impl Future<Output = Result<(), CopyError>>>,
) -> impl Future<Output = Result<(), CopyError>> {
    poll_fn(move |cx| match download.as_mut().poll(cx) {
        Poll::Pending => upload.as_mut().poll(cx).map(|error| Err(CopyError::Write(error))),
        ready => ready,
    })
}

/// Runs the upload until the instance has taken or refused the rest of the body.
fn finish_upload<'a>(
    mut upload: Pin<&'a mut impl Future<Output = StreamError>>,
    state: &'a Cell<Upload>,
) -> impl Future<Output = Result<(), StreamError>> {
    poll_fn(move |cx| match upload.as_mut().poll(cx) {
        Poll::Ready(error) => Poll::Ready(Err(error)),
        Poll::Pending if state.get() == Upload::Running => Poll::Pending,
        Poll::Pending => Poll::Ready(Ok(())),
    })
}

/// Confirms an upgrade to the client, and copies bytes in both directions until the connection ends.
async fn switch_protocols(
    exchange: &mut Exchange<'_>,
    client: &mut Client<'_>,
    attempt: &Attempt<'_>,
    mut connection: PooledConnection,
) -> Result<Disposition, Failure> {
    client.responder.send_informational(&mut exchange.messages.response).await.map_err(Failure::Client)?;
    exchange.status = 101;

    // Count the request now, so that its latency is that of the handshake and not the lifetime of the connection.
    let stats = &exchange.worker.stats;
    let edge = exchange.edge(attempt.route, attempt.target);
    stats.update_edge(edge, |slot| slot.add_request(exchange.started.elapsed()));

    // Only HTTP/1 has upgrades, so both sides are whole connections.
    if let Some(reader) = client.body.reader()
        && let Responder::Http1(writer) = &client.responder
        && let Some(instance) = connection.as_http1()
    {
        let progress = [&exchange.uploaded, &exchange.downloaded];
        let mut writer = writer.for_client();
        if exchange.peer.is_internal() {
            writer.remove_time_limit();
        }
        let tunnel = pin!(tunnel((reader.reborrow(), writer), instance.split(), progress));
        exchange.ending.cause = metered(stats, edge, progress, tunnel).await;
    }
    Ok(Disposition::Close)
}

/// Limits the time that the instance takes to respond. The timer restarts whenever the upload advances, and does not
/// run while the proxy waits for the client, so that a slow client is not held against the instance.
struct ResponseTimer {
    limit: Duration,
    sleep: Pin<Box<Sleep>>,
    /// The upload's bytes at the last poll, and whether it was waiting for the client.
    last_progress: (u64, bool),
}

impl ResponseTimer {
    fn new(limit: Duration) -> Self {
        Self { limit, sleep: Box::pin(sleep(limit)), last_progress: (0, false) }
    }

    fn poll_expired(&mut self, cx: &mut task::Context<'_>, upload: &Progress) -> Poll<()> {
        let progress = (upload.bytes.get(), upload.is_reading.get());
        if progress != self.last_progress {
            self.last_progress = progress;
            if let Some(deadline) = Instant::now().checked_add(self.limit) {
                self.sleep.as_mut().reset(deadline);
            }
        }
        if upload.is_reading.get() { Poll::Pending } else { self.sleep.as_mut().poll(cx) }
    }
}
