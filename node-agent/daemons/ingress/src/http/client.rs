//! The client's side of a request: the source of its body and the way to respond, alike for HTTP/1 and HTTP/2.

use crate::body::{Sink, Source, StreamError};
use crate::clock;
use crate::http::convert;
use crate::transport::{StallTimer, Writer};
use bytes::Bytes;
use h2::server::SendResponse;
use http::StatusCode;
use http_codec::{Framing, RequestHead, ResponseHead, Version, name};
use std::future::poll_fn;
use std::task::{Context, Poll};

pub struct Client<'a> {
    pub body: Source<'a>,
    pub responder: Responder<'a>,
}

/// Where the response goes: a whole connection with HTTP/1, and one stream with HTTP/2.
pub enum Responder<'a> {
    Http1(Writer<'a>),
    Http2(SendResponse<Bytes>),
}

/// What becomes of an HTTP/1 connection after a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposition {
    KeepAlive,
    Close,
    /// Send a TCP reset. The response is incomplete, and the client could take a regular close for its end.
    Reset,
}

impl<'a> Client<'a> {
    #[inline]
    pub fn new(mut body: Source<'a>, responder: Responder<'a>) -> Self {
        body.timer = StallTimer::for_client();
        Self { body, responder }
    }

    /// Runs a step that precedes the upload. Returns `None`, and cancels the step, if the client leaves first.
    pub async fn unless_closed<T>(&mut self, step: impl Future<Output = T>) -> Option<T> {
        let closed = poll_fn(|cx| {
            let is_reset = self.responder.poll_closed(cx).is_ready();
            // The end of an HTTP/1 connection can be seen only once the body before it has been read.
            if is_reset || (self.body.is_done() && self.body.poll_closed(cx).is_ready()) {
                return Poll::Ready(());
            }
            Poll::Pending
        });
        tokio::select! {
            biased;
            () = closed => None,
            output = step => Some(output),
        }
    }
}

impl<'a> Responder<'a> {
    /// Waits until the client resets an HTTP/2 stream.
    #[inline]
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            Self::Http1(_) => Poll::Pending,
            Self::Http2(stream) => stream.poll_reset(cx).map(drop),
        }
    }

    /// Ends an HTTP/2 stream without a response. With HTTP/1, the caller has to close the connection instead.
    pub fn abort(&mut self, reason: h2::Reason) {
        if let Self::Http2(stream) = self {
            stream.send_reset(reason);
        }
    }

    /// Sends a response with a status from 100 to 199.
    pub async fn send_informational(&mut self, response: &mut ResponseHead) -> Result<(), StreamError> {
        match self {
            Self::Http1(writer) => {
                let mut writer = writer.for_client();
                add_reason(response);
                response.encode(Version::Http11, writer.output());
                Ok(writer.flush().await?)
            }
            Self::Http2(stream) => Ok(stream.send_informational(convert::response(response))?),
        }
    }

    /// Begins the final response, and returns the sink for its body.
    ///
    /// Afterwards, `response.framing` is the framing towards the client, and `response.keep_alive` says whether the
    /// client's connection stays open.
    pub fn start(
        &mut self,
        request: &RequestHead,
        response: &mut ResponseHead,
        may_keep_alive: bool,
    ) -> Result<Sink<'a>, StreamError> {
        if !response.headers.contains(name::DATE) {
            clock::with_date(|date| response.headers.append(name::DATE, date));
        }
        let writer = match self {
            Self::Http1(writer) => writer,
            // HTTP/2 frames every body itself, and its connection does not depend on any one response.
            Self::Http2(stream) => {
                let stream = stream.send_response(convert::response(response), response.framing.is_empty())?;
                return Ok(Sink::http2(stream, response.framing, StallTimer::for_client()));
            }
        };

        // Frame the body so that the connection can stay open. HTTP/1.0 has no chunks, so there a body of unknown
        // length has to end with the connection.
        let is_http10 = request.version == Version::Http10;
        response.framing = match response.framing {
            Framing::Empty if response.has_body(&request.method) => Framing::Length(0),
            Framing::Chunked | Framing::UntilClose if is_http10 => Framing::UntilClose,
            Framing::UntilClose => Framing::Chunked,
            framing => framing,
        };

        // Tell the client what becomes of the connection. Only HTTP/1.1 keeps it open by default.
        response.keep_alive = may_keep_alive && request.keep_alive && response.framing != Framing::UntilClose;
        if !response.keep_alive {
            response.headers.append(name::CONNECTION, "close");
        } else if is_http10 {
            response.headers.append(name::CONNECTION, "keep-alive");
        }

        // The head is only buffered here, so that it leaves in one packet with the start of the body.
        add_reason(response);
        let mut writer = writer.for_client();
        response.encode(request.version, writer.output());
        if response.keep_alive {
            Ok(Sink::http1(writer, response.framing))
        } else {
            Ok(Sink::closing(writer, response.framing))
        }
    }
}

/// Adds the standard reason phrase to a response that has none, such as one from an HTTP/2 instance.
#[inline]
fn add_reason(response: &mut ResponseHead) {
    if response.reason.is_empty() {
        let reason = StatusCode::from_u16(response.status).ok().and_then(|status| status.canonical_reason());
        response.reason.extend_from_slice(reason.unwrap_or_default().as_bytes());
    }
}
