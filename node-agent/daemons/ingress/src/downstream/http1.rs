//! Serves a connection with HTTP/1: one request after the other, all in the connection's task.
//!
//! Every HTTP connection starts here. One that begins with the HTTP/2 preface is handed to [`http2`].

use crate::body::{Source, StreamError};
use crate::clock::now;
use crate::downstream::http2;
use crate::downstream::idle::IdleTimer;
use crate::http::client::{Client, Disposition, Responder};
use crate::http::exchange::{DISCARDED_BYTES_MAX, Exchange, Messages};
use crate::http::forwarded::Peer;
use crate::transport::{Connection, Reader};
use crate::worker::{HEAD_BYTES_MAX, Worker};
use http_codec::{Framing, ParseError, RequestHead, has_empty_line};
use std::future::poll_fn;
use std::io;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

/// The time limit for a request's head, from its first byte on. It protects against clients that send extremely slowly.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for reading what a client still sends of a request that has been answered.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// The first line of an HTTP/2 connection (RFC 9113 section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n";

/// How a connection stops serving HTTP/1.
enum End {
    /// Close at once, because the client has nothing more to send.
    Close,
    /// Close after reading on for a while, because the client may still be sending.
    Linger,
    /// Send a TCP reset, so that a truncated response does not look complete.
    Reset,
    /// Go on with HTTP/2.
    Http2,
}

/// How much of a request's head is in the read buffer.
#[derive(PartialEq, Eq)]
enum Head {
    Complete,
    Partial,
}

/// Serves the connection until it ends, and then releases its place among the worker's connections.
///
/// An idle keep-alive connection costs as much memory as this future, so every step but the wait for a request is boxed.
#[expect(clippy::manual_async_fn, reason = "the future of an `async fn` holds its arguments twice")]
pub fn serve(
    worker: Rc<Worker>,
    peer: Peer,
    mut connection: Connection,
    permit: Option<OwnedSemaphorePermit>,
) -> impl Future<Output = ()> {
    async move {
        match serve_requests(&worker, &peer, &mut connection).await {
            End::Close => Box::pin(close(&mut connection)).await,
            End::Linger => Box::pin(linger(&mut connection)).await,
            End::Reset => connection.reset(),
            End::Http2 => Box::pin(http2::serve(&worker, peer, connection)).await,
        }
        drop(permit);
    }
}

async fn serve_requests(worker: &Worker, peer: &Peer, connection: &mut Connection) -> End {
    let mut timer = IdleTimer::new(worker, peer);
    let mut is_first = true;
    while wait_for_request(connection.reader(), &mut timer, peer).await {
        // The buffers for the heads are borrowed only while a request lasts, so an idle connection holds none.
        let mut messages = worker.take_messages();
        let flow = Box::pin(serve_request(worker, peer, connection, &mut messages, is_first)).await;
        worker.put_messages(messages);
        if let ControlFlow::Break(end) = flow {
            return end;
        }
        is_first = false;
    }
    End::Close
}

/// Waits for the first byte of a request. Returns false if the connection has ended, or has been idle for too long.
fn wait_for_request<'a>(
    mut reader: Reader<'a>,
    timer: &'a mut IdleTimer<'_>,
    peer: &'a Peer,
) -> impl Future<Output = bool> {
    let idle_since = now();
    poll_fn(move |cx| {
        loop {
            // Some clients send an empty line after a body (RFC 9112 section 2.2).
            let line_break_bytes = reader.buffered().iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
            reader.take(line_break_bytes);
            if !reader.buffered().is_empty() {
                return Poll::Ready(true);
            }
            match reader.poll_fill(cx) {
                Poll::Ready(Ok(1..)) => {}
                // Between two requests, a client may close or reset its connection as it likes.
                Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(false),
                Poll::Pending => break,
            }
        }

        // On the inbound side of the mesh, the caller's connection ends when the instance closes its own.
        if let Some(session) = peer.inbound_session()
            && session.upstreams.has_closed_idle(cx)
        {
            return Poll::Ready(false);
        }
        timer.poll_expired(cx, || Some(idle_since)).map(|()| false)
    })
}

/// Reads and answers one request, and decides whether another one may follow.
async fn serve_request(
    worker: &Worker,
    peer: &Peer,
    connection: &mut Connection,
    messages: &mut Messages,
    is_first: bool,
) -> ControlFlow<End> {
    // Read the head, which nearly always arrives in one piece.
    let (mut reader, writer) = connection.split();
    let parsed = parse_head(&mut reader, &mut messages.request);
    let is_whole_request = parsed == Ok(Head::Complete) && messages.request.framing.is_empty();
    if is_first && !is_whole_request {
        // The listener delays its first ACK, and the client may hold back the rest until then (Nagle's algorithm).
        reader.acknowledge();
    }
    let head = match parsed {
        Ok(Head::Complete) => Ok(()),
        Ok(Head::Partial) => Box::pin(read_rest_of_head(&mut reader, &mut messages.request)).await,
        Err(error) => Err(error.into()),
    };

    // The HTTP/2 preface is designed to be invalid as HTTP/1, so valid requests need not be checked for it.
    if head.is_err() && is_first && reader.buffered().starts_with(HTTP2_PREFACE) {
        return ControlFlow::Break(End::Http2);
    }

    // Answer the request.
    let framing = if head.is_ok() { messages.request.framing } else { Framing::Empty };
    let mut client = Client::new(Source::http1(reader, framing), Responder::Http1(writer));
    let mut exchange = Exchange::new(worker, peer, messages);
    if let Err(error) = head {
        Box::pin(exchange.refuse(&mut client, &error)).await;
        return ControlFlow::Break(End::Linger);
    }
    match exchange.run(&mut client).await {
        Disposition::KeepAlive => {
            // The next request begins after this one's body, so any unread rest of that has to be skipped.
            if client.body.is_done() || Box::pin(discard_body(&mut client.body)).await {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(End::Linger)
            }
        }
        Disposition::Close => {
            // A client that did not ask for the close may already have sent its next request.
            let has_unread_bytes = client.body.reader().is_some_and(|reader| !reader.buffered().is_empty());
            let may_be_sending = !client.body.is_done() || has_unread_bytes || messages.request.keep_alive;
            ControlFlow::Break(if may_be_sending { End::Linger } else { End::Close })
        }
        Disposition::Reset => ControlFlow::Break(End::Reset),
    }
}

/// Parses and consumes a head if all of it is buffered.
#[inline]
fn parse_head(reader: &mut Reader<'_>, request: &mut RequestHead) -> Result<Head, ParseError> {
    let bytes = reader.buffered();
    match request.parse(&bytes[..bytes.len().min(HEAD_BYTES_MAX)])? {
        Some(length) => {
            reader.take(length);
            Ok(Head::Complete)
        }
        None if bytes.len() >= HEAD_BYTES_MAX => Err(ParseError::TooLarge),
        None => Ok(Head::Partial),
    }
}

/// Reads the rest of a head that arrives in pieces.
async fn read_rest_of_head(reader: &mut Reader<'_>, request: &mut RequestHead) -> Result<(), StreamError> {
    let reading = async {
        loop {
            let searched = reader.buffered().len();
            if reader.fill().await? == 0 {
                return Err(StreamError::Closed);
            }
            // Parse again only once the head may be complete. Parsing after every byte would take quadratic time.
            let bytes = reader.buffered();
            let is_worth_parsing = has_empty_line(bytes, searched) || bytes.len() >= HEAD_BYTES_MAX;
            if is_worth_parsing && parse_head(reader, request)? == Head::Complete {
                return Ok(());
            }
        }
    };
    match timeout(HEAD_TIMEOUT, reading).await {
        Ok(read) => read,
        Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
    }
}

/// Reads the rest of a body that nobody needs. Returns whether it has ended within the limits of size and time.
async fn discard_body(body: &mut Source<'_>) -> bool {
    body.limit = DISCARDED_BYTES_MAX;
    matches!(timeout(DISCARD_TIMEOUT, body.discard()).await, Ok(Ok(())))
}

/// Ends TLS with its closure alert, so that the client knows that nothing was cut off.
async fn close(connection: &mut Connection) {
    let (_, writer) = connection.split();
    // Only plain TCP can splice, and dropping the socket is enough to close that.
    if !writer.can_splice() {
        let _ = writer.for_client().shutdown().await;
    }
}

/// Closes the sending side, and reads on until the client closes too. Closing a socket with unread data sends a reset,
/// which could destroy the response before the client has read it (RFC 9112 section 9.6).
async fn linger(connection: &mut Connection) {
    let (mut reader, mut writer) = connection.split();
    let draining = async {
        writer.shutdown().await?;
        loop {
            reader.take(reader.buffered().len());
            if reader.fill().await? == 0 {
                return io::Result::Ok(());
            }
        }
    };
    // The response is already sent, so neither an error nor the timeout is a failure of the request.
    let _ = timeout(DISCARD_TIMEOUT, draining).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size_of_result<A, B, C, D, F>(_: fn(A, B, C, D) -> F) -> usize {
        size_of::<F>()
    }

    /// With the runtime's own fields, the task then fits into 512 bytes.
    #[test]
    fn the_task_of_an_idle_connection_is_small() {
        let size = size_of_result(serve);
        assert!(size <= 400, "{size} bytes");
    }
}
