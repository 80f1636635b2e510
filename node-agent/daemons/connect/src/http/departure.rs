//! Ends the engine's connections to an instance that is gone. Its node may not be able to say so, and requests would
//! then wait for minutes.

use crate::outbound::Upstream;
use crate::tables::Tables;
use crate::tunnel::TunnelStream;
use ingress::embed::Stream;
use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

/// The open connections of one worker.
#[derive(Default)]
pub struct Departures(RefCell<Vec<Watched>>);

struct Watched {
    service: Arc<str>,
    instance: SocketAddr,
    was_missing: bool,
    abort: oneshot::Sender<()>,
}

/// A tunnel's stream that fails instead of waiting, once the abort signal has come.
struct Abortable {
    stream: TunnelStream,
    /// `None` once the signal has come.
    signal: Option<oneshot::Receiver<()>>,
}

impl Departures {
    pub fn watch(&self, stream: Upstream, service: &Arc<str>, instance: SocketAddr) -> Stream {
        let (abort, signal) = oneshot::channel();
        self.0.borrow_mut().push(Watched { service: Arc::clone(service), instance, was_missing: false, abort });
        match stream {
            Upstream::Plain(stream) => Stream::abortable(stream, signal),
            Upstream::Tunnel(stream) => Stream::Layered(Box::new(Abortable { stream, signal: Some(signal) })),
        }
    }

    /// Aborts the connections whose instance has been missing at two checks in a row, and forgets closed connections.
    pub fn on_second(&self, tables: &Tables) {
        let mut connections = self.0.borrow_mut();
        let ended = connections.extract_if(.., |watched| {
            let is_missing = tables.is_missing(&watched.service, watched.instance);
            let was_missing = std::mem::replace(&mut watched.was_missing, is_missing);
            (was_missing && is_missing) || watched.abort.is_closed()
        });
        for watched in ended {
            // Sending fails if the connection is already closed.
            let _ = watched.abort.send(());
        }
    }
}

impl Abortable {
    fn check<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        if let Some(signal) = &mut self.signal {
            let _ = ready!(Pin::new(signal).poll(cx));
        }
        self.signal = None;
        Poll::Ready(Err(io::Error::new(io::ErrorKind::HostUnreachable, "the instance is gone")))
    }
}

impl AsyncRead for Abortable {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.check(cx, polled)
    }
}

impl AsyncWrite for Abortable {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.check(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.check(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.check(cx, polled)
    }
}
