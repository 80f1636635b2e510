//! Serves a connection with HTTP/2. The `h2` crate handles the frames in the connection's task, and each request gets a
//! task of its own on the same thread.

use crate::body::{Source, StreamError};
use crate::clock::now;
use crate::downstream::idle::IdleTimer;
use crate::http::client::{Client, Responder};
use crate::http::convert;
use crate::http::exchange::{CLIENT_CLOSED_REQUEST, Exchange};
use crate::http::forwarded::Peer;
use crate::log_failure;
use crate::telemetry::stats::Event;
use crate::transport::{BatchedStream, Connection, StallTimer};
use crate::worker::{HEAD_BYTES_MAX, Worker};
use bytes::Bytes;
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream};
use http::Request;
use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::timeout;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const STREAMS_MAX: u32 = 256;
/// How much a client may send ahead of the instances, both on one stream and on all streams together.
const WINDOW_BYTES: u32 = 1 << 20;
/// How much of a response is read from an instance ahead of the client.
const SEND_BUFFER_BYTES: usize = 128 << 10;
/// How many more requests a client may cancel than it completes. Each cancellation costs an instance a connection.
const CANCELLATIONS_MAX: u32 = 2 * STREAMS_MAX;
/// How long a client without requests has to confirm a GOAWAY.
const GOAWAY_SECONDS: u32 = 10;

/// What the connection's task shares with the tasks of its requests.
struct ConnectionState {
    worker: Rc<Worker>,
    peer: Peer,
    active_requests: Cell<u32>,
    last_request_ended_at: Cell<u32>,
    /// Rises with each canceled request, and falls with each answered one.
    cancellations: Cell<u32>,
}

impl ConnectionState {
    /// The second since which the connection has had no request, or `None` while it has one.
    fn idle_since(&self) -> Option<u32> {
        (self.active_requests.get() == 0).then(|| self.last_request_ended_at.get())
    }

    /// Detects a "rapid reset" flood (CVE-2023-44487). A canceled stream no longer counts against `STREAMS_MAX`,
    /// although its task may still be running.
    fn is_flooded(&self) -> bool {
        self.cancellations.get() > CANCELLATIONS_MAX || self.active_requests.get() >= 2 * STREAMS_MAX
    }

    fn on_request_ended(&self, status: u16) {
        if status == CLIENT_CLOSED_REQUEST {
            self.cancellations.update(|count| count + 1);
        } else {
            self.cancellations.update(|count| count.saturating_sub(1));
        }
        self.active_requests.update(|count| count - 1);
        self.last_request_ended_at.set(now());
    }

    fn on_error(&self, error: &StreamError) {
        let client = self.peer.address;
        let event = match error {
            _ if error.is_timeout() => {
                log_failure!("closed the HTTP/2 connection of {client}: timed out waiting for the client");
                Event::SlowClient
            }
            StreamError::Http2(error) if !error.is_io() && !error.is_remote() => {
                log_failure!("closed the HTTP/2 connection of {client}: {error}");
                Event::Http2Error
            }
            // The client has ended the connection itself.
            _ => return,
        };
        self.worker.stats.count(&self.worker.no_route, event);
    }
}

/// Serves the connection until it ends. Its read buffer still holds the preface.
pub async fn serve(worker: &Rc<Worker>, peer: Peer, connection: Connection) {
    let state = Rc::new(ConnectionState {
        worker: Rc::clone(worker),
        peer,
        active_requests: Cell::new(0),
        last_request_ended_at: Cell::new(now()),
        cancellations: Cell::new(0),
    });
    let (stream, read_ahead) = connection.into_parts();
    if let Err(error) = serve_streams(&state, BatchedStream::new(stream, read_ahead, StallTimer::for_client())).await {
        state.on_error(&error);
    }
}

async fn serve_streams(state: &Rc<ConnectionState>, stream: BatchedStream) -> Result<(), StreamError> {
    let Ok(handshake) = timeout(HANDSHAKE_TIMEOUT, settings().handshake(stream.clone())).await else {
        return Err(io::Error::from(io::ErrorKind::TimedOut).into());
    };
    let mut connection = handshake?;
    let mut timer = IdleTimer::new(&state.worker, &state.peer);
    let mut goaway_sent_at = None;
    poll_fn(|cx| {
        loop {
            // Start a task for each new request. Polling for requests also drives all frames of the connection.
            while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                let Some((request, responder)) = accepted.transpose()? else { return Poll::Ready(Ok(())) };
                if state.is_flooded() {
                    // The client gets one chance to receive the GOAWAY; the proxy does not wait for it.
                    connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                    let _ = connection.poll_closed(cx);
                    return Poll::Ready(Err(h2::Error::from(Reason::ENHANCE_YOUR_CALM).into()));
                }
                state.active_requests.update(|count| count + 1);
                spawn_local(serve_request(Rc::clone(state), request, responder));
            }

            // Send the frames of all streams together.
            if let Poll::Ready(Err(error)) = stream.poll_send(cx) {
                return Poll::Ready(Err(error.into()));
            }

            // Close gracefully once the timer says so: requests that the client sends before it reads the GOAWAY are
            // still answered. The next pass of the loop sends the GOAWAY.
            ready!(timer.poll_expired(cx, || state.idle_since()));
            let sent_at = *goaway_sent_at.get_or_insert_with(|| {
                connection.graceful_shutdown();
                now()
            });
            if state.idle_since().is_some_and(|idle_since| now() - idle_since.max(sent_at) > GOAWAY_SECONDS) {
                return Poll::Ready(Ok(()));
            }
        }
    })
    .await
}

fn settings() -> Builder {
    let mut settings = Builder::new();
    settings.max_header_list_size(HEAD_BYTES_MAX as u32);
    settings.max_concurrent_streams(STREAMS_MAX);
    settings.initial_window_size(WINDOW_BYTES);
    settings.initial_connection_window_size(WINDOW_BYTES);
    settings.max_send_buffer_size(SEND_BUFFER_BYTES);
    settings
}

async fn serve_request(state: Rc<ConnectionState>, request: Request<RecvStream>, responder: SendResponse<Bytes>) {
    let ConnectionState { worker, peer, .. } = &*state;
    let mut messages = worker.take_messages();
    // The block drops the library's head before the first await, so that the task does not hold it.
    let (converted, body) = {
        let (parts, body) = request.into_parts();
        let converted = convert::read_request(&parts, !body.is_end_stream(), &mut messages.request);
        (converted, body)
    };
    let mut client = Client::new(Source::http2(body, messages.request.framing), Responder::Http2(responder));
    let mut exchange = Exchange::new(worker, peer, &mut messages);
    match converted {
        // The disposition is for HTTP/1. One stream's end does not affect an HTTP/2 connection.
        Ok(()) => _ = exchange.run(&mut client).await,
        Err(error) => Box::pin(exchange.refuse(&mut client, &error.into())).await,
    }
    state.on_request_ended(exchange.status);
    worker.put_messages(messages);
}
