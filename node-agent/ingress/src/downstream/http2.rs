//! Serves a connection with HTTP/2. The `h2` crate handles its frames in this task; each request gets a task of its own.

use crate::body::{Source, StreamError};
use crate::clock::now;
use crate::downstream::idle::IdleTimer;
use crate::http::client::{Client, Responder};
use crate::http::convert;
use crate::http::exchange::{CLIENT_CLOSED_REQUEST, Exchange};
use crate::http::forwarded::Peer;
use crate::telemetry::stats::Event;
use crate::transport::{BatchedStream, Connection, StallTimer};
use crate::worker::{HEAD_BYTES_MAX, Worker};
use bytes::Bytes;
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream};
use http::Request;
use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::timeout;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const STREAMS_MAX: u32 = 256;
/// What a client may send ahead of the instances, on one stream and on all together.
const WINDOW_BYTES: u32 = 1 << 20;
/// What is read ahead from an instance for a stream.
const SEND_BUFFER_BYTES: usize = 128 << 10;
/// How many more of its requests a client may cancel than it waits for. Each costs an instance a connection.
const CANCELLATIONS_MAX: u32 = 2 * STREAMS_MAX;
/// How long a client without requests has to confirm a GOAWAY.
const GOAWAY_SECONDS: u32 = 10;

/// What the requests of a connection share.
struct Session {
    worker: Rc<Worker>,
    peer: Peer,
    active: Cell<u32>,
    idle_since: Cell<u32>,
    /// Rises with each canceled request, and falls with each answered one.
    cancellations: Cell<u32>,
}

impl Session {
    fn idle_since(&self) -> Option<u32> {
        (self.active.get() == 0).then(|| self.idle_since.get())
    }
}

pub async fn serve(worker: &Rc<Worker>, peer: Peer, connection: Connection) {
    let (active, cancellations) = Default::default();
    let session =
        Rc::new(Session { worker: Rc::clone(worker), peer, active, idle_since: Cell::new(now()), cancellations });
    let (stream, read_ahead) = connection.into_parts();
    match run(&session, BatchedStream::new(stream, read_ahead, StallTimer::for_client())).await {
        Err(error) if error.is_timeout() => worker.stats.count(&worker.no_route, Event::SlowClient),
        Err(StreamError::Http2(error)) if !error.is_io() && !error.is_remote() => {
            worker.stats.count(&worker.no_route, Event::Http2Error);
        }
        _ => {}
    }
}

async fn run(session: &Rc<Session>, stream: BatchedStream) -> Result<(), StreamError> {
    let mut settings = Builder::new();
    settings.max_header_list_size(HEAD_BYTES_MAX as u32).max_concurrent_streams(STREAMS_MAX);
    settings.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
    settings.max_send_buffer_size(SEND_BUFFER_BYTES);
    let Ok(connection) = timeout(HANDSHAKE_TIMEOUT, settings.handshake(stream.clone())).await else {
        session.worker.stats.count(&session.worker.no_route, Event::SlowClient);
        return Ok(());
    };
    let mut connection = connection?;
    let mut timer = IdleTimer::new(&session.worker, &session.peer);
    let mut goaway_since = None;
    poll_fn(|cx| {
        loop {
            while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                let Some((request, responder)) = accepted.transpose()? else { return Poll::Ready(Ok(())) };
                if session.cancellations.get() > CANCELLATIONS_MAX || session.active.get() >= 2 * STREAMS_MAX {
                    connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                    let _ = connection.poll_closed(cx);
                    return Poll::Ready(Err(h2::Error::from(Reason::ENHANCE_YOUR_CALM).into()));
                }
                session.active.update(|active| active + 1);
                spawn_local(serve_request(Rc::clone(session), request, responder));
            }
            if let Poll::Ready(Err(error)) = stream.poll_send(cx) {
                return Poll::Ready(Err(error.into()));
            }
            std::task::ready!(timer.poll_expired(cx, || session.idle_since()));
            // What the client has sent until it reads the GOAWAY is still answered.
            let since = *goaway_since.get_or_insert_with(|| {
                connection.graceful_shutdown();
                now()
            });
            if session.idle_since().is_some_and(|idle| now() - idle.max(since) > GOAWAY_SECONDS) {
                return Poll::Ready(Ok(()));
            }
        }
    })
    .await
}

async fn serve_request(session: Rc<Session>, request: Request<RecvStream>, responder: SendResponse<Bytes>) {
    let Session { worker, peer, .. } = &*session;
    let mut messages = worker.take_messages();
    let (head, body) = {
        let (parts, body) = request.into_parts();
        (convert::read_request(&parts, !body.is_end_stream(), &mut messages.request), body)
    };
    let mut client = Client::new(Source::http2(body, messages.request.framing), Responder::Http2(responder));
    let mut exchange = Exchange::new(worker, peer, &mut messages);
    match head {
        Ok(()) => _ = exchange.run(&mut client).await,
        Err(error) => Box::pin(exchange.refuse(&mut client, &error.into())).await,
    }
    let was_canceled = exchange.status == CLIENT_CLOSED_REQUEST;
    session.cancellations.update(|count| if was_canceled { count + 1 } else { count.saturating_sub(1) });
    session.active.update(|active| active - 1);
    session.idle_since.set(now());
    worker.put_messages(messages);
}
