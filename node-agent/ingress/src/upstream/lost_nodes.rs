//! Aborts connections to instances on nodes that the cluster has lost. Such a node sends no reset, so TCP alone would
//! keep requests waiting for minutes.

use ipnet::IpNet;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// The lost nodes and the open connections of one thread.
#[derive(Default)]
pub struct LostNodes {
    /// The addresses and address blocks of the lost nodes.
    ranges: RefCell<BTreeSet<IpNet>>,
    connections: RefCell<Vec<(IpAddr, oneshot::Sender<()>)>>,
}

/// A connection that fails when its node is lost.
pub struct Abortable {
    stream: TcpStream,
    state: State,
}

enum State {
    Watching(oneshot::Receiver<()>),
    Aborted,
    /// The thread is exiting, so the connection can no longer be aborted.
    Unwatched,
}

impl LostNodes {
    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges.borrow().iter().any(|range| range.contains(&address))
    }

    /// Aborts the connections to nodes that were not lost before. Later connections are left alone: an operator's route
    /// may point to a machine on which only the agent is down.
    pub fn update(&self, ranges: &BTreeSet<IpNet>) {
        if *self.ranges.borrow() == *ranges {
            return;
        }
        let before = self.ranges.replace(ranges.clone());
        let new: Vec<&IpNet> = ranges.difference(&before).collect();
        let mut connections = self.connections.borrow_mut();
        for (_, abort) in connections.extract_if(.., |(address, _)| new.iter().any(|range| range.contains(&*address))) {
            // The connection may have ended already.
            let _ = abort.send(());
        }
    }

    pub async fn connect(&self, address: SocketAddr) -> io::Result<Abortable> {
        let (abort, mut aborted) = oneshot::channel();
        self.connections.borrow_mut().push((address.ip(), abort));
        let stream = tokio::select! {
            stream = TcpStream::connect(address) => stream?,
            _ = &mut aborted => return Err(node_lost()),
        };
        Ok(Abortable { stream, state: State::Watching(aborted) })
    }

    /// Forgets connections that have ended.
    pub fn prune(&self) {
        self.connections.borrow_mut().retain(|(_, abort)| !abort.is_closed());
    }
}

fn node_lost() -> io::Error {
    io::Error::new(io::ErrorKind::HostUnreachable, "the instance's node is unreachable")
}

impl Abortable {
    pub fn socket(&self) -> &TcpStream {
        &self.stream
    }

    /// Fails an operation that would have to wait for a lost node. Data that has arrived is still read.
    fn unless_lost<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        if let State::Watching(aborted) = &mut self.state
            && let Poll::Ready(signal) = Pin::new(aborted).poll(cx)
        {
            self.state = if signal.is_ok() { State::Aborted } else { State::Unwatched };
        }
        if !matches!(self.state, State::Aborted) {
            return Poll::Pending;
        }
        // Discards unsent data at the close. Otherwise a request that has failed could be delivered when the node is
        // back.
        let _ = rustix::net::sockopt::set_socket_linger(&self.stream, Some(std::time::Duration::ZERO));
        Poll::Ready(Err(node_lost()))
    }
}

impl AsyncRead for Abortable {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.unless_lost(cx, polled)
    }
}

impl AsyncWrite for Abortable {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.unless_lost(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.unless_lost(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
