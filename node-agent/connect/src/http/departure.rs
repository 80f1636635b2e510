//! Ends the engine's connections to an instance that is gone. Its node may not be able to say so, and requests would then
//! wait for minutes.

use crate::outbound::Upstream;
use crate::tables::Tables;
use crate::tunnel::TunnelStream;
use ingress::embed::Stream;
use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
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

/// Fails instead of waiting, once the signal has come.
struct Abortable {
    stream: TunnelStream,
    /// `None` once it has come.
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

    /// As for other connections, the instance has to be missing twice in a row, from a service that is still in the mesh.
    pub fn on_second(&self, tables: &Tables) {
        let has_ended = |one: &mut Watched| {
            let is_missing = tables.is_missing(&one.service, one.instance);
            (std::mem::replace(&mut one.was_missing, is_missing) && is_missing) || one.abort.is_closed()
        };
        for ended in self.0.borrow_mut().extract_if(.., has_ended) {
            // The connection may have ended already.
            let _ = ended.abort.send(());
        }
    }
}

impl Abortable {
    fn check<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() || self.signal.as_mut().is_some_and(|signal| Pin::new(signal).poll(cx).is_pending()) {
            return polled;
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
