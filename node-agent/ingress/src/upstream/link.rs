//! A request's hold on a connection to an instance: a whole one with HTTP/1, a stream with HTTP/2.

use crate::body::{Sink, Source, StreamError};
use crate::http::convert;
use crate::transport::{BatchedStream, Connection, Reader, StallTimer, Stream};
use crate::upstream::endpoint::{Lease, Pool};
use bytes::Bytes;
use h2::RecvStream;
use h2::client::{ResponseFuture, SendRequest};
use http_codec::{Framing, OutgoingRequest, ParseError, ResponseHead, has_empty_line};
use route_tags::Target;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

/// Maximum size of a response's head. gRPC puts the details of errors there.
const HEAD_BYTES_MAX: usize = 512 << 10;
const HTTP2_HEAD_BYTES_MAX: u32 = 64 << 10;
/// Maximum number of concurrent requests on an HTTP/2 connection. Servers accept at least this many (RFC 9113 section
/// 6.5.2), and often not more; additional ones would have to wait.
const STREAMS_MAX: u32 = 100;
/// What an instance may send ahead of a client. The connection's window has room for all streams, so that slow clients
/// cannot hold up others.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;

pub struct Link {
    channel: Channel,
    pool: Rc<Pool>,
    pub lease: Lease,
}

pub enum Channel {
    Http1(Box<Connection>),
    Http2 { sender: SendRequest<Bytes>, _stream: Rc<()> },
}

impl Link {
    #[inline]
    pub(super) fn new(channel: Channel, pool: Rc<Pool>, lease: Lease) -> Self {
        Self { channel, pool, lease }
    }

    /// Begins a request. With HTTP/1, the head is sent with the first flush of the sink.
    pub fn send_head(
        &mut self,
        request: &OutgoingRequest<'_>,
        target: &Target,
    ) -> Result<(Sink<'_>, Receiver<'_>), StreamError> {
        match &mut self.channel {
            Channel::Http1(connection) => {
                let (reader, mut writer) = connection.split();
                request.encode(writer.output());
                Ok((Sink::http1(writer, request.framing), Receiver::Http1 { reader, searched: 0 }))
            }
            Channel::Http2 { sender, .. } => {
                let head = convert::request(request, target.rules.upstream.has_tls(), target.address);
                let (response, stream) =
                    sender.send_request(head.map_err(|_| ParseError::Target)?, request.framing.is_empty())?;
                Ok((
                    Sink::http2(stream, request.framing, StallTimer::default()),
                    Receiver::Http2 { response, body: None },
                ))
            }
        }
    }

    pub fn connection(&mut self) -> Option<&mut Connection> {
        match &mut self.channel {
            Channel::Http1(connection) => Some(connection),
            Channel::Http2 { .. } => None,
        }
    }

    /// Returns the connection to the pool, once request and response are complete. Fails if the instance has sent more
    /// than its response, which the next client must not get.
    pub fn release(self) -> bool {
        let Channel::Http1(mut connection) = self.channel else { return true };
        let is_clean = connection.reader().release();
        if is_clean {
            self.pool.put(connection);
        }
        is_clean
    }
}

/// Reads a response.
pub enum Receiver<'a> {
    Http1 {
        reader: Reader<'a>,
        /// This many buffered bytes are known not to contain the end of the head.
        searched: usize,
    },
    Http2 {
        response: ResponseFuture,
        body: Option<RecvStream>,
    },
}

impl<'a> Receiver<'a> {
    /// Reads the next head. With HTTP/1, that may be an informational one.
    pub fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        method: &str,
        head: &mut ResponseHead,
    ) -> Poll<Result<(), StreamError>> {
        match self {
            Self::Http1 { reader, searched } => loop {
                let bytes = reader.buffered();
                if !bytes.is_empty()
                    && (*searched == 0 || has_empty_line(bytes, *searched))
                    && let Some(length) = head.parse(bytes, method)?
                {
                    reader.take(length);
                    *searched = 0;
                    return Poll::Ready(Ok(()));
                }
                *searched = bytes.len();
                if bytes.len() >= HEAD_BYTES_MAX {
                    return Poll::Ready(Err(ParseError::TooLarge.into()));
                }
                if ready!(reader.poll_fill(cx))? == 0 {
                    return Poll::Ready(Err(StreamError::Closed));
                }
            },
            Self::Http2 { body: Some(_), .. } => Poll::Ready(Err(ParseError::StartLine.into())),
            Self::Http2 { response, body } => {
                let (parts, stream) = ready!(Pin::new(response).poll(cx))?.into_parts();
                let has_data = !body.insert(stream).is_end_stream();
                Poll::Ready(Ok(convert::read_response(&parts, has_data, method, head)?))
            }
        }
    }

    /// The body behind the final head.
    #[inline]
    pub fn into_body(self, framing: Framing) -> Source<'a> {
        match self {
            Self::Http1 { reader, .. } => Source::http1(reader, framing),
            Self::Http2 { body, .. } => Source::http2(body.expect("the head has been read"), framing),
        }
    }
}

/// An HTTP/2 connection, which a task of its own drives.
pub struct Http2Connection {
    sender: SendRequest<Bytes>,
    /// Each stream holds a clone, which counts the active ones.
    streams: Rc<()>,
}

impl Http2Connection {
    pub async fn handshake(stream: Stream) -> io::Result<Self> {
        let mut settings = h2::client::Builder::new();
        settings
            .enable_push(false)
            .max_header_list_size(HTTP2_HEAD_BYTES_MAX)
            .max_send_buffer_size(STREAM_WINDOW_BYTES as usize);
        settings
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(STREAMS_MAX * STREAM_WINDOW_BYTES);
        settings.initial_max_send_streams(STREAMS_MAX as usize);
        let stream = BatchedStream::new(stream, Bytes::new(), StallTimer::default());
        let (sender, mut connection) = settings.handshake(stream.clone()).await.map_err(io::Error::other)?;
        tokio::task::spawn_local(poll_fn(move |cx| {
            let has_ended = Pin::new(&mut connection).poll(cx).is_ready();
            if has_ended || matches!(stream.poll_send(cx), Poll::Ready(Err(_))) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        }));
        Ok(Self { sender, streams: Rc::default() })
    }

    pub fn streams(&self) -> usize {
        Rc::strong_count(&self.streams) - 1
    }

    pub fn is_closed(&self) -> bool {
        self.open_sender().is_none()
    }

    /// A stream's hold on the connection, unless it is full or closed.
    pub fn channel(&self) -> Option<Channel> {
        let sender = (self.streams() < STREAMS_MAX as usize).then(|| self.open_sender())??;
        Some(Channel::Http2 { sender, _stream: Rc::clone(&self.streams) })
    }

    fn open_sender(&self) -> Option<SendRequest<Bytes>> {
        let mut sender = self.sender.clone();
        matches!(sender.poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(()))).then_some(sender)
    }
}
