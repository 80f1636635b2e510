//! A TCP connection that can be aborted from outside.

use crate::transport::Buffer;
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, Shutdown, recv, send, shutdown, sockopt};
use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// A peer that has vanished is detected after two and a half minutes, as with servers written in Go.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 9;
/// Timeout for unacknowledged data. If a machine loses power, the kernel would retransmit for a quarter of an hour. It
/// also limits keepalive probes (tcp(7)), so it is equal to their total time; a busy instance may not read for a while.
const TCP_USER_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_mul(KEEPALIVE_PROBES + 1);

pub struct Socket {
    stream: TcpStream,
    state: State,
}

enum State {
    Watching(oneshot::Receiver<()>),
    Aborted,
    Unwatched,
}

impl Socket {
    pub fn new(stream: TcpStream) -> Self {
        Self { stream, state: State::Unwatched }
    }

    /// A connection that fails with [`node_lost`] after the signal.
    pub fn abortable(stream: TcpStream, signal: oneshot::Receiver<()>) -> Self {
        Self { stream, state: State::Watching(signal) }
    }

    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    pub fn limit_unacknowledged_time(&self) -> io::Result<()> {
        Ok(sockopt::set_tcp_user_timeout(&self.stream, TCP_USER_TIMEOUT.as_millis() as u32)?)
    }

    /// Makes closing discard unsent data and send a reset.
    pub(super) fn reset_on_close(&self) {
        let _ = sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO));
    }

    /// Appends what has arrived to `buffer`, which gets its memory only then.
    #[inline]
    pub(super) fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut Buffer) -> Poll<io::Result<usize>> {
        loop {
            let ready = self.stream.poll_read_ready(cx);
            ready!(self.unless_aborted(cx, ready))?;
            let bytes = buffer.bytes_mut();
            let mut received = None;
            bytes.reserve(1);
            let outcome = self.stream.try_io(Interest::READABLE, || {
                received = Some(recv(&self.stream, spare_capacity(bytes), RecvFlags::empty())?.0);
                // A short read has emptied the socket (epoll(7)). Saying so saves a call that would block.
                let is_drained = received != Some(0) && bytes.len() < bytes.capacity();
                if is_drained { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
            });
            match (received, outcome) {
                (Some(length), _) => return Poll::Ready(Ok(length)),
                (None, Err(error)) if error.kind() != io::ErrorKind::WouldBlock => return Poll::Ready(Err(error)),
                (None, _) => {}
            }
        }
    }

    /// Sends the last bytes and the end of the stream in one packet. What does not fit is left in `output`.
    pub(super) fn try_send_last(&self, output: &mut Buffer) {
        let Ok(sent) = send(&self.stream, output.bytes(), SendFlags::NOSIGNAL | SendFlags::MORE) else { return };
        output.consume(sent);
        if output.bytes().is_empty() {
            let _ = shutdown(&self.stream, Shutdown::Write);
        }
    }

    /// Repeats a system call until it does not block.
    pub(super) fn poll_io<T>(
        &mut self,
        cx: &mut Context<'_>,
        interest: Interest,
        mut call: impl FnMut(&TcpStream) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            let ready =
                if interest.is_readable() { self.stream.poll_read_ready(cx) } else { self.stream.poll_write_ready(cx) };
            ready!(self.unless_aborted(cx, ready))?;
            match self.stream.try_io(interest, || call(&self.stream)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    }

    /// Fails an operation that would have to wait after an abort. Data that has arrived is still read.
    #[inline]
    fn unless_aborted<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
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
        // Discard the unsent data. Otherwise the kernel could deliver a failed request when the node is back.
        self.reset_on_close();
        Poll::Ready(Err(node_lost()))
    }
}

pub fn node_lost() -> io::Error {
    io::Error::new(io::ErrorKind::HostUnreachable, "the instance's node is unreachable")
}

/// Enables TCP keepalive, so that a vanished peer is detected.
pub fn keep_alive(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_keepcnt(&socket, KEEPALIVE_PROBES)?)
}

impl AsyncRead for Socket {
    #[inline]
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.unless_aborted(cx, polled)
    }
}

impl AsyncWrite for Socket {
    #[inline]
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // There is nearly always room, so the runtime is not asked first.
        match send(&self.stream, bytes, SendFlags::NOSIGNAL) {
            Err(Errno::AGAIN) => {}
            sent => return Poll::Ready(sent.map_err(Into::into)),
        }
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.unless_aborted(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.unless_aborted(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
