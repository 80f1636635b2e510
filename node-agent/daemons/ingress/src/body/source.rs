//! The receiving end of a body.

use crate::body::StreamError;
use crate::body::departure::Departure;
use crate::http::convert;
use crate::transport::{Pipe, Reader, StallTimer};
use bytes::Bytes;
use h2::RecvStream;
use http_codec::{BodyDecoder, Framing, Headers, ParseError};
use std::future::poll_fn;
use std::ops::Deref;
use std::task::{Context, Poll, ready};

/// A last DATA frame up to this size is not credited back to the sender at once. Even for all streams together, such
/// frames take only a small part of a connection's window.
const HELD_WINDOW_BYTES_MAX: usize = 1024;

pub struct Source<'a> {
    protocol: Protocol<'a>,
    departure: Departure,
    pub timer: StallTimer,
    /// How many more bytes are accepted; `u64::MAX` for any number.
    pub limit: u64,
}

enum Protocol<'a> {
    Http1 {
        reader: Reader<'a>,
        decoder: BodyDecoder,
        /// The number of buffered bytes that are data.
        ready: usize,
    },
    Http2(Http2Source),
}

struct Http2Source {
    stream: RecvStream,
    data: Bytes,
    /// What is left of the announced length.
    remaining: Option<u64>,
    trailers: Option<Box<Headers>>,
    has_ended: bool,
}

/// A part of a body.
pub enum Data<'a> {
    Borrowed(&'a [u8]),
    Shared(Bytes),
}

impl Deref for Data<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

impl<'a> Source<'a> {
    #[inline]
    pub fn http1(reader: Reader<'a>, framing: Framing) -> Self {
        Self::of(Protocol::Http1 { reader, decoder: BodyDecoder::new(framing), ready: 0 })
    }

    pub fn http2(stream: RecvStream, framing: Framing) -> Self {
        let remaining = if let Framing::Length(length) = framing { Some(length) } else { None };
        let has_ended = framing.is_empty();
        Self::of(Protocol::Http2(Http2Source { stream, data: Bytes::new(), remaining, trailers: None, has_ended }))
    }

    #[inline]
    fn of(protocol: Protocol<'a>) -> Self {
        Self { protocol, departure: Departure::default(), timer: StallTimer::default(), limit: u64::MAX }
    }

    /// The connection, if the body has one to itself.
    #[inline]
    pub fn reader(&mut self) -> Option<&mut Reader<'a>> {
        match &mut self.protocol {
            Protocol::Http1 { reader, .. } => Some(reader),
            Protocol::Http2(_) => None,
        }
    }

    /// Whether nothing follows the data that is ready.
    #[inline]
    pub fn has_ended(&self) -> bool {
        match &self.protocol {
            Protocol::Http1 { decoder, .. } => decoder.is_done(),
            Protocol::Http2(source) => source.has_ended,
        }
    }

    /// Whether all data has been taken.
    #[inline]
    pub fn is_done(&self) -> bool {
        self.has_ended() && self.ready() == 0
    }

    #[inline]
    fn ready(&self) -> usize {
        match &self.protocol {
            Protocol::Http1 { ready, .. } => *ready,
            Protocol::Http2(source) => source.data.len(),
        }
    }

    #[inline]
    pub fn trailers(&self) -> Option<&Headers> {
        match &self.protocol {
            Protocol::Http1 { decoder, .. } => decoder.trailers(),
            Protocol::Http2(source) => source.trailers.as_deref(),
        }
    }

    /// Waits until there is data to take, or the body has ended.
    pub fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        if self.ready() == 0 && !self.has_ended() {
            let polled = match &mut self.protocol {
                Protocol::Http1 { reader, decoder, ready } => {
                    poll_http1(cx, reader, decoder).map_ok(|data| *ready = data)
                }
                Protocol::Http2(source) => source.poll_ready(cx),
            };
            ready!(self.timer.check(cx, polled))?;
        }
        Poll::Ready(if self.ready() as u64 > self.limit { Err(StreamError::TooLarge) } else { Ok(()) })
    }

    /// Takes the data that is ready.
    #[inline]
    pub fn take(&mut self) -> Data<'_> {
        if self.limit != u64::MAX {
            self.limit = self.limit.saturating_sub(self.ready() as u64);
        }
        match &mut self.protocol {
            Protocol::Http1 { reader, ready, .. } => Data::Borrowed(reader.take(std::mem::take(ready))),
            Protocol::Http2(source) => {
                // The last frame would otherwise keep its share of the connection's window until the response ends.
                if !source.has_ended || source.data.len() > HELD_WINDOW_BYTES_MAX {
                    // This fails only if the stream has, which the next read reports.
                    let _ = source.stream.flow_control().release_capacity(source.data.len());
                }
                Data::Shared(std::mem::take(&mut source.data))
            }
        }
    }

    /// How many of the next bytes of the connection are data, if they can be spliced; `u64::MAX` if all are.
    pub(super) fn spliceable(&self) -> Option<u64> {
        let Protocol::Http1 { reader, decoder, ready: 0 } = &self.protocol else { return None };
        decoder.unframed().filter(|length| *length <= self.limit && reader.can_splice())
    }

    /// Moves data into a pipe. `None` if there is no pipe, or no more data.
    pub(super) fn poll_splice(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<(Pipe, usize)>, StreamError>> {
        let Protocol::Http1 { reader, decoder, .. } = &mut self.protocol else { return Poll::Ready(Ok(None)) };
        let Some(length) = decoder.unframed() else { return Poll::Ready(Ok(None)) };
        let polled = reader.poll_splice(cx, length);
        let filled = ready!(self.timer.check(cx, polled))?;
        match filled {
            Some((_, 0)) => decoder.on_close()?,
            Some((_, length)) => decoder.bypass(length),
            None => {}
        }
        Poll::Ready(Ok(filled.filter(|(_, length)| *length > 0)))
    }

    /// Waits, after the body, until the client of an HTTP/1 connection has left.
    #[inline]
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.protocol {
            Protocol::Http1 { reader, .. } => self.departure.poll(cx, reader),
            Protocol::Http2(_) => Poll::Pending,
        }
    }

    /// Reads the rest and throws it away.
    pub async fn discard(&mut self) -> Result<(), StreamError> {
        while !self.is_done() {
            poll_fn(|cx| self.poll_ready(cx)).await?;
            self.take();
        }
        Ok(())
    }
}

/// Reads until the buffer begins with data of the body, or the body has ended. Returns the length of that data.
fn poll_http1(
    cx: &mut Context<'_>,
    reader: &mut Reader<'_>,
    decoder: &mut BodyDecoder,
) -> Poll<Result<usize, StreamError>> {
    loop {
        let step = decoder.decode(reader.buffered())?;
        reader.take(step.skip);
        if step.data > 0 || decoder.is_done() {
            return Poll::Ready(Ok(step.data));
        }
        match ready!(reader.poll_fill(cx)) {
            Ok(0) => decoder.on_close()?,
            Ok(_) => {}
            // Many TLS peers close without saying so first.
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => decoder.on_close()?,
            Err(error) => return Poll::Ready(Err(error.into())),
        }
    }
}

impl Http2Source {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        while self.data.is_empty() && !self.has_ended {
            match ready!(self.stream.poll_data(cx)) {
                Some(data) => {
                    self.data = data?;
                    self.has_ended = self.stream.is_end_stream();
                }
                None => {
                    self.trailers = ready!(self.stream.poll_trailers(cx))?.map(|trailers| convert::trailers(&trailers));
                    self.has_ended = true;
                }
            }
        }
        // The library checks this, too. A wrong length would let the sender forge a message on an HTTP/1 connection.
        if let Some(remaining) = &mut self.remaining {
            *remaining = remaining.checked_sub(self.data.len() as u64).ok_or(ParseError::ContentLength)?;
            if self.has_ended && *remaining > 0 {
                return Poll::Ready(Err(ParseError::Truncated.into()));
            }
        }
        Poll::Ready(Ok(()))
    }
}
