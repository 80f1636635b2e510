//! The sending end of a body.

use crate::body::{Data, StreamError};
use crate::http::convert;
use crate::transport::{StallTimer, Writer};
use bytes::Bytes;
use h2::{Reason, SendStream};
use http_codec::{Framing, Headers, encode_chunk_size, encode_last_chunk};
use std::future::poll_fn;
use std::task::{Context, Poll, ready};

/// Data is collected up to this size, so that a head and a small body leave in one packet.
const COLLECTED_BYTES_MAX: usize = 16 << 10;

/// The most that waits for the window of an HTTP/2 stream without a time limit.
const UNTIMED_BYTES_MAX: usize = 4 << 10;

pub enum Sink<'a> {
    /// `closes` says that this is the connection's last message, so that the FIN can travel with its last bytes.
    Http1 {
        writer: Writer<'a>,
        is_chunked: bool,
        closes: bool,
    },
    Http2 {
        stream: SendStream<Bytes>,
        timer: StallTimer,
        has_ended: bool,
    },
}

impl<'a> Sink<'a> {
    /// The head may still be pending in `writer`.
    #[inline]
    pub fn http1(writer: Writer<'a>, framing: Framing) -> Self {
        Self::Http1 { writer, is_chunked: framing == Framing::Chunked, closes: false }
    }

    /// Like [`Self::http1`], for the last message of a connection.
    pub fn closing(writer: Writer<'a>, framing: Framing) -> Self {
        Self::Http1 { writer, is_chunked: framing == Framing::Chunked, closes: true }
    }

    /// The head must have ended the stream if the body is empty.
    pub fn http2(stream: SendStream<Bytes>, framing: Framing, timer: StallTimer) -> Self {
        Self::Http2 { stream, timer, has_ended: framing.is_empty() }
    }

    /// Lets the receiver take as long as it likes.
    pub fn remove_time_limit(&mut self) {
        match self {
            Self::Http1 { writer, .. } => writer.remove_time_limit(),
            Self::Http2 { timer, .. } => *timer = StallTimer::default(),
        }
    }

    /// Accepts data without waiting, or gives it back. `is_last` says that neither data nor trailers follow.
    #[inline]
    pub fn try_send<'d>(&mut self, data: Data<'d>, is_last: bool) -> Result<Option<Data<'d>>, StreamError> {
        match self {
            // An empty chunk would end a chunked body.
            _ if data.is_empty() => {}
            // Large data is given back, so that `send` writes it without copying it.
            Self::Http1 { writer, .. } if writer.pending() + data.len() > COLLECTED_BYTES_MAX => return Ok(Some(data)),
            Self::Http1 { writer, is_chunked: false, .. } => writer.output().extend_from_slice(&data),
            Self::Http1 { writer, is_chunked: true, .. } => {
                let output = writer.output();
                encode_chunk_size(data.len(), output);
                output.extend_from_slice(&data);
                output.extend_from_slice(b"\r\n");
            }
            // A small last part may exceed the window: the library keeps it, and the stream is open until it is sent.
            Self::Http2 { stream, has_ended, .. } => {
                if !is_last || (data.len() > UNTIMED_BYTES_MAX && !fits(stream, &data)) {
                    return Ok(Some(data));
                }
                *has_ended = true;
                stream.send_data(shared(data), true)?;
            }
        }
        Ok(None)
    }

    /// Sends data that [`Self::try_send`] has given back.
    pub async fn send(&mut self, data: Data<'_>) -> Result<(), StreamError> {
        match self {
            Self::Http1 { writer, is_chunked: false, .. } => writer.write_through(&data, &[]).await?,
            Self::Http1 { writer, is_chunked: true, .. } => {
                encode_chunk_size(data.len(), writer.output());
                writer.write_through(&data, b"\r\n").await?;
            }
            Self::Http2 { stream, timer, .. } => {
                // Hand the library only what the stream's window allows. It would buffer any more without a limit.
                let mut data = shared(data);
                while !data.is_empty() {
                    stream.reserve_capacity(data.len());
                    let capacity = poll_fn(|cx| {
                        let polled = poll_capacity(cx, stream);
                        timer.check(cx, polled)
                    });
                    let length = capacity.await?.min(data.len());
                    stream.send_data(data.split_to(length), false)?;
                }
            }
        }
        Ok(())
    }

    /// Ends the body. It has been sent after the next flush.
    #[inline]
    pub fn finish(&mut self, trailers: Option<&Headers>) -> Result<(), StreamError> {
        match self {
            Self::Http1 { writer, is_chunked, closes } => {
                if *is_chunked {
                    encode_last_chunk(trailers, writer.output());
                }
                if *closes {
                    writer.end();
                }
            }
            Self::Http2 { has_ended: true, .. } => {}
            Self::Http2 { stream, has_ended, .. } => {
                *has_ended = true;
                match trailers {
                    Some(trailers) => stream.send_trailers(convert::header_map(trailers))?,
                    None => stream.send_data(Bytes::new(), true)?,
                }
            }
        }
        Ok(())
    }

    #[inline]
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        match self {
            Self::Http1 { writer, .. } => writer.poll_flush(cx).map_err(Into::into),
            Self::Http2 { .. } => Poll::Ready(Ok(())),
        }
    }

    pub async fn flush(&mut self) -> Result<(), StreamError> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Waits until the receiver resets an HTTP/2 stream.
    #[inline]
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            Self::Http1 { .. } => Poll::Pending,
            Self::Http2 { stream, .. } => stream.poll_reset(cx).map(drop),
        }
    }

    /// The connection, if data can be spliced into it.
    pub(super) fn splice_target(&mut self) -> Option<&mut Writer<'a>> {
        match self {
            Self::Http1 { writer, is_chunked: false, .. } if writer.can_splice() => Some(writer),
            _ => None,
        }
    }

    /// Tells the receiver of an HTTP/2 stream that the body is incomplete. With HTTP/1, closing the connection does.
    pub fn abort(&mut self, cause: &StreamError) {
        if let Self::Http2 { stream, .. } = self {
            let is_canceled = matches!(cause, StreamError::Http2(error) if error.reason() == Some(Reason::CANCEL));
            stream.send_reset(if is_canceled { Reason::CANCEL } else { Reason::INTERNAL_ERROR });
        }
    }
}

fn fits(stream: &mut SendStream<Bytes>, data: &[u8]) -> bool {
    stream.reserve_capacity(data.len());
    stream.capacity() >= data.len()
}

fn shared(data: Data<'_>) -> Bytes {
    match data {
        Data::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
        Data::Shared(bytes) => bytes,
    }
}

fn poll_capacity(cx: &mut Context<'_>, stream: &mut SendStream<Bytes>) -> Poll<Result<usize, StreamError>> {
    loop {
        match stream.capacity() {
            0 => match ready!(stream.poll_capacity(cx)) {
                Some(Ok(_)) => {}
                Some(Err(error)) => return Poll::Ready(Err(error.into())),
                None => return Poll::Ready(Err(StreamError::Closed)),
            },
            capacity => return Poll::Ready(Ok(capacity)),
        }
    }
}
