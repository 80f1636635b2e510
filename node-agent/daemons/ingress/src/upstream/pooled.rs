//! A request's hold on a connection to an instance: the whole connection with HTTP/1, and one stream with HTTP/2.

use crate::body::{Sink, Source, StreamError};
use crate::http::convert;
use crate::log_failure;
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

/// A connection that one request has taken from the pool. Dropping it closes an HTTP/1 connection;
/// [`release`](Self::release) returns the connection to the pool instead.
pub struct PooledConnection {
    channel: Channel,
    pool: Rc<Pool>,
    pub lease: Lease,
}

pub enum Channel {
    Http1(Box<Connection>),
    /// `_stream` counts this request in [`Http2Connection::streams`] until it is dropped.
    Http2 {
        sender: SendRequest<Bytes>,
        _stream: Rc<()>,
    },
}

impl PooledConnection {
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
                let head = head.map_err(|_| ParseError::Target)?;
                let (response, stream) = sender.send_request(head, request.framing.is_empty())?;
                let sink = Sink::http2(stream, request.framing, StallTimer::default());
                Ok((sink, Receiver::Http2 { response, body: None }))
            }
        }
    }

    /// The whole connection, unless it is shared with other requests.
    pub fn as_http1(&mut self) -> Option<&mut Connection> {
        match &mut self.channel {
            Channel::Http1(connection) => Some(connection),
            Channel::Http2 { .. } => None,
        }
    }

    /// Returns the connection to the pool, once request and response are complete. Returns false, and closes the
    /// connection instead, if the instance has sent more than its response: the next client must not get those bytes.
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
                // A head nearly always arrives in one piece. If not, it is parsed again only once its end has arrived.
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
            // The library yields only one head per stream, so a second one cannot follow.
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
    /// Begins HTTP/2 on the stream, and starts the task that drives the connection.
    pub async fn handshake(stream: Stream) -> io::Result<Self> {
        let mut settings = h2::client::Builder::new();
        settings.enable_push(false);
        settings.max_header_list_size(HTTP2_HEAD_BYTES_MAX);
        settings.max_send_buffer_size(STREAM_WINDOW_BYTES as usize);
        settings.initial_window_size(STREAM_WINDOW_BYTES);
        settings.initial_connection_window_size(STREAMS_MAX * STREAM_WINDOW_BYTES);
        settings.initial_max_send_streams(STREAMS_MAX as usize);

        let stream = BatchedStream::new(stream, Bytes::new(), StallTimer::default());
        let (sender, mut connection) = match settings.handshake(stream.clone()).await {
            Ok(halves) => halves,
            Err(error) => {
                log_failure!("the HTTP/2 handshake with an instance failed: {error}");
                return Err(io::Error::other(error));
            }
        };

        // An error of the connection reaches each of its requests, which report it.
        tokio::task::spawn_local(poll_fn(move |cx| {
            if Pin::new(&mut connection).poll(cx).is_ready() {
                return Poll::Ready(());
            }
            match stream.poll_send(cx) {
                Poll::Ready(Err(_)) => Poll::Ready(()),
                Poll::Ready(Ok(_)) | Poll::Pending => Poll::Pending,
            }
        }));
        Ok(Self { sender, streams: Rc::default() })
    }

    /// The number of requests that use the connection.
    pub fn streams(&self) -> usize {
        Rc::strong_count(&self.streams) - 1
    }

    pub fn is_closed(&self) -> bool {
        self.open_sender().is_none()
    }

    /// A stream's hold on the connection, unless it is full or closed.
    pub fn channel(&self) -> Option<Channel> {
        if self.streams() >= STREAMS_MAX as usize {
            return None;
        }
        let sender = self.open_sender()?;
        Some(Channel::Http2 { sender, _stream: Rc::clone(&self.streams) })
    }

    /// A handle for sending a request, unless the connection has failed or the instance has sent a GOAWAY.
    fn open_sender(&self) -> Option<SendRequest<Bytes>> {
        let mut sender = self.sender.clone();
        match sender.poll_ready(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(())) => Some(sender),
            Poll::Ready(Err(_)) | Poll::Pending => None,
        }
    }
}
