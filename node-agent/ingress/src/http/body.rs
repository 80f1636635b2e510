//! Streams request and response bodies frame by frame; no body is ever buffered as a whole.

use crate::downstream::activity::{Activity, BodyTimer, STALL_TIMEOUT_SECS, now};
use crate::http::exchange::Exchange;
use crate::upstream::Lease;
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::cell::{Cell, RefCell};
use std::error::Error;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::watch;

/// The body of a request on its way to an instance.
#[derive(Debug)]
pub struct RequestBody {
    /// `None` for an empty body.
    inner: Option<Incoming>,
    /// Remaining bytes before the size limit is reached.
    remaining: u64,
    timer: BodyTimer,
    /// Tells whether the proxy is waiting for the client to send more. Dropped when the body ends.
    waiting_for_client: Option<watch::Sender<bool>>,
    /// Whether this is a bidirectional stream, as of gRPC: both sides may send for as long as they
    /// like, and be silent in between.
    pub is_streaming: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("the request body exceeds the size limit")]
pub struct TooLarge;

#[derive(Debug, thiserror::Error)]
#[error("the request body is malformed or truncated")]
pub struct Malformed(#[source] hyper::Error);

impl RequestBody {
    pub fn new(inner: Incoming, bytes_max: u64, activity: Arc<Activity>) -> Self {
        let inner = Some(inner).filter(|body| !body.is_end_stream());
        Self {
            inner,
            remaining: bytes_max,
            timer: BodyTimer::of(activity),
            waiting_for_client: None,
            is_streaming: false,
        }
    }

    /// An empty body, for sending a request again.
    pub fn empty(activity: Arc<Activity>) -> Self {
        Self {
            inner: None,
            remaining: 0,
            timer: BodyTimer::of(activity),
            waiting_for_client: None,
            is_streaming: false,
        }
    }

    /// Returns a channel that tells whether the proxy is waiting for the client to send more. It
    /// closes when the whole body has been sent, or when no more of it will be.
    pub fn watch_client_wait(&mut self) -> watch::Receiver<bool> {
        let (waiting_for_client, receiver) = watch::channel(false);
        self.waiting_for_client = Some(waiting_for_client);
        receiver
    }

    pub fn is_empty(&self) -> bool {
        self.inner.is_none()
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        let frame = Pin::new(inner).poll_frame(cx);
        if let Some(waiting) = &self.waiting_for_client {
            waiting.send_replace(frame.is_pending());
        }
        if frame.is_pending() {
            if !self.is_streaming {
                self.timer.start();
            }
            return Poll::Pending;
        }
        self.timer.stop();
        let frame = ready!(frame);
        if let Some(Ok(data)) = frame.as_ref().map(|frame| frame.as_ref().map(Frame::data_ref)) {
            let length = data.map_or(0, Bytes::len) as u64;
            match self.remaining.checked_sub(length) {
                Some(left) => self.remaining = left,
                None => return Poll::Ready(Some(Err(TooLarge.into()))),
            }
        }
        Poll::Ready(frame.map(|frame| frame.map_err(|error| Malformed(error).into())))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

/// Minimum rate in bytes per second at which a client has to read a response; slower clients count as stalled.
const READ_BYTES_PER_SECOND_MIN: usize = 1024;

/// The body of a response on its way to the client.
pub struct ResponseBody(Rc<ResponseState>);

struct ResponseState {
    content: RefCell<Content>,
    /// Time since which there may be data that the client has not read; 0 if there is none.
    unread_since: Cell<u32>,
}

/// The content of a response. It owns the request's resources, such as its slot at the instance,
/// and releases them when it ends.
enum Content {
    /// No body, because the connection switches to another protocol.
    Empty,
    /// Aborted because the client stalled.
    Aborted,
    Local {
        text: Option<Bytes>,
        _exchange: Exchange,
    },
    Proxied {
        body: Incoming,
        lease: Option<Lease>,
        is_complete: bool,
        _exchange: Exchange,
    },
}

#[derive(Debug, thiserror::Error)]
#[error("timed out: the client has not read any of the response for {STALL_TIMEOUT_SECS} seconds")]
pub struct ClientStalled;

impl ResponseBody {
    pub fn empty() -> Self {
        Self::of(Content::Empty)
    }

    pub fn local(text: Bytes, exchange: Exchange) -> Self {
        Self::of(Content::Local { text: Some(text).filter(|text| !text.is_empty()), _exchange: exchange })
    }

    pub fn proxied(body: Incoming, lease: Lease, exchange: Exchange) -> Self {
        Self::of(Content::Proxied { body, lease: Some(lease), is_complete: false, _exchange: exchange })
    }

    fn of(content: Content) -> Self {
        Self(Rc::new(ResponseState { content: RefCell::new(content), unread_since: Cell::new(now()) }))
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.0.unread_since.set(0);
        let frame = ready!(self.0.content.borrow_mut().poll_frame(cx));
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        // The next frame is requested when most of this one has been read, so allow the time that
        // reading it takes at the minimum rate.
        let read_seconds = data.map_or(0, Bytes::len) / READ_BYTES_PER_SECOND_MIN;
        self.0.unread_since.set(now() + read_seconds as u32);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &*self.0.content.borrow() {
            Content::Empty => true,
            Content::Aborted => false,
            Content::Local { text, .. } => text.is_none(),
            Content::Proxied { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &*self.0.content.borrow() {
            Content::Empty => SizeHint::with_exact(0),
            Content::Aborted => SizeHint::default(),
            Content::Local { text, .. } => SizeHint::with_exact(text.as_ref().map_or(0, Bytes::len) as u64),
            Content::Proxied { body, .. } => body.size_hint(),
        }
    }
}

impl Content {
    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, <ResponseBody as Body>::Error>>> {
        match self {
            Self::Empty => Poll::Ready(None),
            Self::Aborted => Poll::Ready(Some(Err(ClientStalled.into()))),
            Self::Local { text, .. } => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Self::Proxied { body, is_complete, .. } => {
                let frame = ready!(Pin::new(body).poll_frame(cx));
                *is_complete |= frame.is_none();
                Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
            }
        }
    }
}

impl Drop for Content {
    /// Returns the connection for reuse if the response was read to its end.
    fn drop(&mut self) {
        if let Self::Proxied { body, lease, is_complete, .. } = self
            && let Some(lease) = lease.take()
            && (*is_complete || body.is_end_stream())
        {
            lease.release();
        }
    }
}

/// The open responses of an HTTP/2 connection. Flow control is per stream, so a client can stall
/// one response while others keep its socket busy.
#[derive(Default)]
pub struct OpenResponses(RefCell<Vec<Weak<ResponseState>>>);

impl OpenResponses {
    pub fn watch(&self, response: &ResponseBody) {
        let mut responses = self.0.borrow_mut();
        if responses.len() == responses.capacity() {
            responses.retain(|response| response.strong_count() > 0);
            let additional = responses.len() + 64;
            responses.reserve(additional);
        }
        responses.push(Rc::downgrade(&response.0));
    }

    /// Aborts stalled responses, so that their instances can serve others.
    pub fn abort_stalled(&self, now: u32) {
        let responses: Vec<Rc<ResponseState>> = self.0.borrow().iter().filter_map(Weak::upgrade).collect();
        for response in responses {
            let unread_since = response.unread_since.get();
            if unread_since != 0 && now.saturating_sub(unread_since) > STALL_TIMEOUT_SECS {
                drop(response.content.replace(Content::Aborted));
            }
        }
    }
}
