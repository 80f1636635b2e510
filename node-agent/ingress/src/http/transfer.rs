//! One attempt: sends a request to an instance, and streams the response to the client.
//!
//! The client's task does all of it, and owns the instance's connection meanwhile. The upload runs beside the download,
//! because an instance may answer before it has read the request, or, as with gRPC, while it does.

use crate::body::{
    CopyError, Progress, Replay, Sink, Source, StreamError, copy, copy_compressed, copy_recorded, tunnel,
};
use crate::filters::Context;
use crate::http::client::{Client, Disposition, Responder};
use crate::http::exchange::{Exchange, Messages, grpc_status, is_discardable, is_grpc};
use crate::http::plan::Plan;
use crate::telemetry::record::{Cause, http_equivalent};
use crate::telemetry::stats::Event;
use crate::telemetry::tunnel::metered;
use crate::transport::StallTimer;
use crate::upstream::{Link, Receiver};
use http_codec::{Framing, Headers, OutgoingRequest, ParseError, RequestHead, ResponseHead, Version, name};
use route_tags::{RouteNode, Target};
use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io::ErrorKind;
use std::pin::{Pin, pin};
use std::task::{self, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

/// How many responses with a status from 100 to 199 may precede the final one.
const INFORMATIONAL_RESPONSES_MAX: usize = 32;

#[derive(Clone, Copy)]
pub struct Attempt<'a> {
    pub route: &'a RouteNode,
    pub target: &'a Target,
    /// Replace those of the request.
    pub headers: Option<&'a Headers>,
    pub may_upgrade: bool,
    pub has_filters: bool,
    /// Time limit for the response's head.
    pub timeout: Option<Duration>,
    /// The number of attempts before this one.
    pub earlier: usize,
}

/// Why an attempt has ended before the client got a response.
pub enum Failure {
    /// Nothing has reached the instance.
    Unsent(ErrorKind),
    Instance(StreamError),
    Timeout,
    /// The instance has answered with a status for which the request is sent again.
    Retriable(u16),
    Client(StreamError),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Upload {
    Running,
    Complete,
    /// The instance has stopped reading. Its response, or the lack of one, tells why.
    Refused,
}

/// How far an attempt has come without a failure.
enum Outcome {
    Answered { disposition: Disposition, is_reusable: bool },
    SwitchesProtocols,
}

pub async fn transfer(
    exchange: &mut Exchange<'_>,
    client: &mut Client<'_>,
    attempt: &Attempt<'_>,
    mut link: Link,
) -> Result<Disposition, Failure> {
    exchange.ending.is_steered = link.lease.is_steered();
    if std::mem::take(&mut exchange.awaits_continue) {
        Box::pin(send_continue(&mut client.responder)).await.map_err(Failure::Client)?;
    }
    let request = &exchange.messages.request;
    if attempt.target.rules.upstream.is_http2() && is_grpc(request) {
        // Both sides of such a stream may be silent for as long as they like.
        client.body.timer = StallTimer::default();
    }
    let outcome = {
        let (mut sink, receiver) = send_head(&mut link, request, attempt)?;
        stream(exchange, client, attempt, &mut sink, receiver).await?
    };
    match outcome {
        Outcome::Answered { disposition, is_reusable } => {
            if is_reusable && !link.release() {
                exchange.worker.stats.count(&attempt.route.name, Event::MalformedResponse);
            }
            Ok(disposition)
        }
        Outcome::SwitchesProtocols => Box::pin(switch_protocols(exchange, client, attempt, link)).await,
    }
}

async fn send_continue(responder: &mut Responder<'_>) -> Result<(), StreamError> {
    responder.inform(&mut ResponseHead { status: 100, ..ResponseHead::default() }).await
}

/// Begins the request, with the path and host that the instance expects.
fn send_head<'l>(
    link: &'l mut Link,
    request: &RequestHead,
    attempt: &Attempt<'_>,
) -> Result<(Sink<'l>, Receiver<'l>), Failure> {
    let Attempt { target, headers, .. } = attempt;
    let host = target.host_header(&request.host);
    let (path, query) = request.path_and_query();
    let (path, headers) = (target.rules.path(path), headers.unwrap_or(&request.headers));
    let outgoing =
        OutgoingRequest { method: &request.method, host: &host, path: &path, query, headers, framing: request.framing };
    link.send_head(&outgoing, target).map_err(|error| match error {
        StreamError::Malformed(_) => Failure::Client(error),
        _ => Failure::Unsent(ErrorKind::ConnectionAborted),
    })
}

async fn stream(
    exchange: &mut Exchange<'_>,
    client: &mut Client<'_>,
    attempt: &Attempt<'_>,
    to_instance: &mut Sink<'_>,
    mut receiver: Receiver<'_>,
) -> Result<Outcome, Failure> {
    let Exchange { worker, peer, messages, is_secure, status, uploaded, downloaded, ending, plan, .. } = exchange;
    let (uploaded, downloaded, plan) = (&*uploaded, &*downloaded, plan.as_deref());
    let (Messages { request, response, hops }, Attempt { route, target, .. }) = (&mut **messages, *attempt);
    let state = Cell::new(Upload::Running);
    let replay = plan.map(|plan| &plan.replay).filter(|replay| replay.is_recording());
    let mut sending = pin!(upload(&mut client.body, to_instance, uploaded, &state, replay));
    let mut limits = plan.and_then(Plan::time_limits);
    let mut upload = pin!(poll_fn(|cx| match (sending.as_mut().poll(cx), &mut limits) {
        (Poll::Pending, Some(limits)) => limits.poll_expired(cx, [uploaded, downloaded]).map(|()| StreamError::Expired),
        (polled, _) => polled,
    }));

    let mut timer = attempt.timeout.map(ResponseTimer::new);
    for count in 0.. {
        let head = poll_fn(|cx| {
            if let Poll::Ready(error) = upload.as_mut().poll(cx) {
                let is_expired = matches!(error, StreamError::Expired);
                return Poll::Ready(Err(if is_expired { Failure::Timeout } else { Failure::Client(error) }));
            }
            if let Poll::Ready(head) = receiver.poll_head(cx, &request.method, response) {
                return Poll::Ready(head.map_err(Failure::Instance));
            }
            if client.responder.poll_closed(cx).is_ready() {
                return Poll::Ready(Err(Failure::Client(StreamError::Closed)));
            }
            ready!(timer.as_mut().map_or(Poll::Pending, |timer| timer.poll_expired(cx, uploaded)));
            Poll::Ready(Err(Failure::Timeout))
        });
        head.await?;
        if response.status >= 200 || (response.status == 101 && attempt.may_upgrade) {
            break;
        }
        if response.status == 101 || count == INFORMATIONAL_RESPONSES_MAX {
            return Err(Failure::Instance(ParseError::StartLine.into()));
        }
        if response.status != 100 && request.version != Version::Http10 {
            response.headers.remove_hop_by_hop();
            Box::pin(client.responder.inform(response)).await.map_err(Failure::Client)?;
        }
    }

    let (instance_keeps_alive, framing) = (response.keep_alive, response.framing);
    let protocol = response.headers.get(name::UPGRADE).filter(|_| response.status == 101).map(<[u8]>::to_vec);
    response.headers.remove_hop_by_hop();
    let mut result = response.status;
    if let Some(plan) = plan {
        result = grpc_status(&response.headers).filter(|_| result == 200).map_or(result, http_equivalent);
        if plan.retries_after(response, attempt.earlier) && worker.filters.may_retry(route, target) {
            return Err(Failure::Retriable(result));
        }
        plan.accept(response);
    }
    let mut compressor = None;
    if attempt.has_filters {
        worker.filters.on_result(route, target, result);
        let context = Context {
            route,
            target,
            request,
            client: peer.client(hops, &worker.options),
            is_secure: *is_secure,
            is_retry: false,
        };
        compressor = worker.filters.on_response(context, response).filter(|_| !framing.is_empty());
        if compressor.is_some() {
            response.framing = Framing::Chunked;
        }
    }
    if response.status == 101 {
        if state.get() != Upload::Complete {
            return Err(Failure::Instance(ParseError::StartLine.into()));
        }
        response.headers.append(name::CONNECTION, "Upgrade");
        protocol.into_iter().for_each(|protocol| response.headers.append(name::UPGRADE, protocol));
        return Ok(Outcome::SwitchesProtocols);
    }

    // An instance that accepts a request and keeps its connection is going to read the rest.
    let wants_body = response.status < 300 && instance_keeps_alive;
    let gets_body = state.get() == Upload::Complete || wants_body || is_discardable(request.framing, uploaded);
    let is_last = worker.is_shutting_down() || peer.is_obsolete() || (!instance_keeps_alive && peer.mirror().is_some());
    let may_keep = gets_body && !is_last;
    let mut to_client = client.responder.start(request, response, may_keep).map_err(Failure::Client)?;
    if peer.is_internal() {
        to_client.remove_time_limit();
    }
    *status = response.status;
    let mut body = receiver.into_body(framing);
    let copied = match &mut compressor {
        None => beside(upload.as_mut(), pin!(copy(&mut body, &mut to_client, downloaded))).await,
        Some(compressor) => {
            let mut download = Box::pin(copy_compressed(&mut body, &mut to_client, compressor, downloaded));
            beside(upload.as_mut(), download.as_mut()).await
        }
    };
    if target.rules.upstream.is_http2() {
        ending.grpc_status = grpc_status(body.trailers().unwrap_or(&response.headers));
    }
    if let Err(error) = copied {
        ending.cause = Some(cause_of(&error));
        let (CopyError::Read(cause) | CopyError::Write(cause)) = &error;
        to_client.abort(cause);
        if let CopyError::Read(_) = error {
            worker.stats.count(&route.name, Event::TruncatedResponse);
            // What has arrived is still delivered.
            let _ = to_client.flush().await;
        } else if cause.is_timeout() {
            worker.stats.count(&route.name, Event::SlowClient);
        }
        let is_ambiguous = response.framing == Framing::UntilClose || cause.is_timeout();
        let disposition = if is_ambiguous { Disposition::Reset } else { Disposition::Close };
        return Ok(Outcome::Answered { disposition, is_reusable: false });
    }

    let mut keep_alive = response.keep_alive;
    if wants_body && state.get() == Upload::Running {
        keep_alive &= poll_fn(|cx| match upload.as_mut().poll(cx) {
            Poll::Pending if state.get() == Upload::Running => Poll::Pending,
            polled => Poll::Ready(polled.is_pending()),
        })
        .await;
    }
    let disposition = if keep_alive { Disposition::KeepAlive } else { Disposition::Close };
    Ok(Outcome::Answered { disposition, is_reusable: instance_keeps_alive && state.get() == Upload::Complete })
}

/// Why a response has not reached its end.
fn cause_of(error: &CopyError) -> Cause {
    match error {
        CopyError::Read(_) => Cause::Event(Event::TruncatedResponse),
        CopyError::Write(StreamError::Malformed(_)) => Cause::Event(Event::MalformedRequest),
        CopyError::Write(StreamError::TooLarge) => Cause::Event(Event::RequestTooLarge),
        CopyError::Write(StreamError::Expired) => Cause::ResponseTimeout,
        CopyError::Write(error) if error.is_timeout() => Cause::Event(Event::SlowClient),
        CopyError::Write(_) => Cause::ClientClosed,
    }
}

/// Sends the request's body, and then watches the client. Returns only if that fails or leaves.
async fn upload(
    body: &mut Source<'_>,
    sink: &mut Sink<'_>,
    progress: &Progress,
    state: &Cell<Upload>,
    replay: Option<&Replay>,
) -> StreamError {
    let copied = match replay {
        None => copy(body, sink, progress).await,
        Some(replay) => Box::pin(copy_recorded(body, sink, progress, replay)).await,
    };
    progress.is_reading.set(false);
    match copied {
        Ok(()) => state.set(Upload::Complete),
        Err(CopyError::Write(_)) => state.set(Upload::Refused),
        Err(CopyError::Read(error)) => return error,
    }
    if !body.is_done() {
        return pending().await;
    }
    poll_fn(|cx| body.poll_closed(cx)).await;
    StreamError::Closed
}

/// Runs the download, which a failure of the client ends.
fn beside<'a>(
    mut upload: Pin<&'a mut impl Future<Output = StreamError>>,
    mut download: Pin<&'a mut impl Future<Output = Result<(), CopyError>>>,
) -> impl Future<Output = Result<(), CopyError>> {
    poll_fn(move |cx| match download.as_mut().poll(cx) {
        Poll::Pending => upload.as_mut().poll(cx).map(|error| Err(CopyError::Write(error))),
        ready => ready,
    })
}

/// Copies bytes in both directions until the connection ends. The request lasts until then.
async fn switch_protocols(
    exchange: &mut Exchange<'_>,
    client: &mut Client<'_>,
    attempt: &Attempt<'_>,
    mut link: Link,
) -> Result<Disposition, Failure> {
    client.responder.inform(&mut exchange.messages.response).await.map_err(Failure::Client)?;
    exchange.status = 101;
    let (stats, edge) = (&exchange.worker.stats, exchange.edge(attempt.route, attempt.target));
    // The latency is that of the handshake.
    stats.update_edge(edge, |slot| slot.add_request(exchange.started.elapsed()));
    if let (Some(reader), Responder::Http1(writer), Some(instance)) =
        (client.body.reader(), &client.responder, link.connection())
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

/// Limits the time that the instance takes. It starts again whenever the upload advances, and does not run while the
/// proxy waits for the client.
struct ResponseTimer {
    limit: Duration,
    sleep: Pin<Box<Sleep>>,
    seen: (u64, bool),
}

impl ResponseTimer {
    fn new(limit: Duration) -> Self {
        Self { limit, sleep: Box::pin(sleep(limit)), seen: (0, false) }
    }

    fn poll_expired(&mut self, cx: &mut task::Context<'_>, upload: &Progress) -> Poll<()> {
        let now = (upload.bytes.get(), upload.is_reading.get());
        if std::mem::replace(&mut self.seen, now) != now
            && let Some(deadline) = Instant::now().checked_add(self.limit)
        {
            self.sleep.as_mut().reset(deadline);
        }
        if upload.is_reading.get() { Poll::Pending } else { self.sleep.as_mut().poll(cx) }
    }
}
