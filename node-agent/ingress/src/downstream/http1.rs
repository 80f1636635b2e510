//! Serves a connection with HTTP/1: one request after the other, all in this task.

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
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for a request's head from its first byte on, against clients that send it extremely slowly.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for reading what a client still sends of a request that has been answered.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// HTTP/2 begins with this (RFC 9113 section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n";

/// What follows the requests.
enum End {
    Close,
    /// The client may still be sending.
    Linger,
    Reset,
    Http2,
}

pub async fn serve(worker: &Rc<Worker>, peer: Peer, mut connection: Connection) {
    match serve_requests(worker, &peer, &mut connection).await {
        End::Close => close(&mut connection).await,
        End::Linger => Box::pin(linger(&mut connection)).await,
        End::Reset => connection.reset(),
        End::Http2 => Box::pin(http2::serve(worker, peer, connection)).await,
    }
}

async fn serve_requests(worker: &Worker, peer: &Peer, connection: &mut Connection) -> End {
    let mut timer = IdleTimer::new(worker, peer);
    let mut is_first = true;
    while wait_for_request(connection.reader(), &mut timer, peer).await {
        let mut messages = worker.take_messages();
        let end = serve_request(worker, peer, connection, &mut messages, is_first).await;
        worker.put_messages(messages);
        if let Some(end) = end {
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
    let since = now();
    poll_fn(move |cx| {
        loop {
            // Some clients send an empty line behind a body (RFC 9112 section 2.2).
            reader.take(reader.buffered().iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count());
            if !reader.buffered().is_empty() {
                return Poll::Ready(true);
            }
            match reader.poll_fill(cx) {
                Poll::Ready(Ok(1..)) => {}
                Poll::Ready(_) => return Poll::Ready(false),
                Poll::Pending if peer.mirror().is_some_and(|session| session.upstreams.has_closed_idle(cx)) => {
                    return Poll::Ready(false);
                }
                Poll::Pending => return timer.poll_expired(cx, || Some(since)).map(|()| false),
            }
        }
    })
}

/// Returns `None` if another request may follow.
async fn serve_request(
    worker: &Worker,
    peer: &Peer,
    connection: &mut Connection,
    messages: &mut Messages,
    is_first: bool,
) -> Option<End> {
    let (mut reader, writer) = connection.split();
    let parsed = parse(&mut reader, &mut messages.request);
    if is_first && !(parsed == Ok(true) && messages.request.framing.is_empty()) {
        // The client may hold back the rest until its first packet is acknowledged (Nagle's algorithm).
        reader.acknowledge();
    }
    let head = match parsed {
        Ok(true) => Ok(()),
        Ok(false) => Box::pin(read_head(&mut reader, &mut messages.request)).await,
        Err(error) => Err(error.into()),
    };
    if head.is_err() && is_first && reader.buffered().starts_with(HTTP2_PREFACE) {
        return Some(End::Http2);
    }
    let framing = if head.is_ok() { messages.request.framing } else { Framing::Empty };
    let mut client = Client::new(Source::http1(reader, framing), Responder::Http1(writer));
    let mut exchange = Exchange::new(worker, peer, messages);
    if let Err(error) = head {
        Box::pin(exchange.refuse(&mut client, &error)).await;
        return Some(End::Linger);
    }
    let disposition = exchange.run(&mut client).await;
    let has_more = client.body.reader().is_some_and(|reader| !reader.buffered().is_empty());
    match disposition {
        Disposition::KeepAlive if client.body.is_done() => None,
        Disposition::KeepAlive => (!Box::pin(discard(&mut client.body)).await).then_some(End::Linger),
        // A client that did not ask for the close may have sent its next request.
        Disposition::Close if client.body.is_done() && !has_more && !messages.request.keep_alive => Some(End::Close),
        Disposition::Close => Some(End::Linger),
        Disposition::Reset => Some(End::Reset),
    }
}

/// Consumes a head if all of it is buffered.
#[inline]
fn parse(reader: &mut Reader<'_>, request: &mut RequestHead) -> Result<bool, ParseError> {
    let bytes = reader.buffered();
    match request.parse(&bytes[..bytes.len().min(HEAD_BYTES_MAX)])? {
        Some(length) => {
            reader.take(length);
            Ok(true)
        }
        None if bytes.len() >= HEAD_BYTES_MAX => Err(ParseError::TooLarge),
        None => Ok(false),
    }
}

/// Reads the rest of a head that arrives in pieces.
async fn read_head(reader: &mut Reader<'_>, request: &mut RequestHead) -> Result<(), StreamError> {
    let read = async {
        loop {
            let searched = reader.buffered().len();
            if reader.fill().await? == 0 {
                return Err(StreamError::Closed);
            }
            let bytes = reader.buffered();
            if (has_empty_line(bytes, searched) || bytes.len() >= HEAD_BYTES_MAX) && parse(reader, request)? {
                return Ok(());
            }
        }
    };
    timeout(HEAD_TIMEOUT, read).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// Reads the rest of a body that nobody needs. Returns whether it has ended.
async fn discard(body: &mut Source<'_>) -> bool {
    body.limit = DISCARDED_BYTES_MAX;
    matches!(timeout(DISCARD_TIMEOUT, body.discard()).await, Ok(Ok(())))
}

/// Ends TLS properly, so that the client knows that nothing was cut off. Dropping is enough for TCP.
async fn close(connection: &mut Connection) {
    let (_, writer) = connection.split();
    if !writer.can_splice() {
        let _ = writer.for_client().shutdown().await;
    }
}

/// Reads on for a while. Closing with unread data sends a reset, which could overtake the response (RFC 9112 section
/// 9.6).
async fn linger(connection: &mut Connection) {
    let (mut reader, mut writer) = connection.split();
    let closed = async {
        writer.shutdown().await?;
        loop {
            reader.take(reader.buffered().len());
            if reader.fill().await? == 0 {
                return io::Result::Ok(());
            }
        }
    };
    let _ = timeout(DISCARD_TIMEOUT, closed).await;
}
