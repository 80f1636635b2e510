//! Reads and writes with one system call each, and the options of sockets.

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, Shutdown, recv, send, sockopt};
use std::io;
use std::os::fd::AsFd;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::TcpStream;

/// With TCP keepalive, an idle connection to a dead node ends after two minutes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 4;
const NAT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const NAT_KEEPALIVE_PROBES: u32 = 8;

/// The outcome of one read.
#[derive(Clone, Copy)]
pub struct Received {
    pub length: usize,
    /// How much could have been read.
    pub room: usize,
}

pub fn receive(socket: &TcpStream, space: &mut [u8]) -> io::Result<Received> {
    let room = space.len();
    Ok(Received { length: recv(socket, space, RecvFlags::empty())?.0, room })
}

/// Calls `read` once there is something to read, so that it needs no buffer before. Returns 0 at the end of the stream.
pub fn poll_read(
    socket: &TcpStream,
    cx: &mut Context<'_>,
    mut read: impl FnMut() -> io::Result<Received>,
) -> Poll<io::Result<usize>> {
    loop {
        ready!(socket.poll_read_ready(cx))?;
        let mut received = None;
        let outcome = socket.try_io(Interest::READABLE, || {
            let Received { length, room } = read()?;
            received = Some(length);
            // A short read has emptied the socket (epoll(7)). Saying so saves a call that would block.
            if length != 0 && length < room { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        });
        match (received, outcome) {
            (Some(length), _) => return Poll::Ready(Ok(length)),
            (None, Err(error)) if error.kind() != io::ErrorKind::WouldBlock => return Poll::Ready(Err(error)),
            (None, _) => {}
        }
    }
}

pub fn poll_write(socket: &TcpStream, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
    // There is nearly always room, so the runtime is not asked first.
    match send(socket, bytes, SendFlags::NOSIGNAL) {
        Err(Errno::AGAIN) => {}
        sent => return Poll::Ready(sent.map_err(Into::into)),
    }
    loop {
        ready!(socket.poll_write_ready(cx))?;
        match socket.try_write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            sent => return Poll::Ready(sent),
        }
    }
}

/// Whether a write has failed because the peer had closed the connection regularly. Any other error means a reset. The
/// write has then consumed that error, so the next read looks like a regular end although it is none.
pub fn is_after_fin(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::BrokenPipe
}

/// Whether the peer has merely closed or reset the connection, which is not worth a line in the log.
pub fn is_closed_by_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// Sends the end of the stream. If that fails, so does the next read.
pub fn shutdown(socket: &TcpStream) {
    let _ = rustix::net::shutdown(socket, Shutdown::Write);
}

/// A truncated stream must not look complete, so the application gets a reset instead of a FIN.
pub fn reset_on_close(socket: impl AsFd) {
    let _ = sockopt::set_socket_linger(socket, Some(Duration::ZERO));
}

/// Undoes [`reset_on_close`].
pub fn finish_on_close(socket: impl AsFd) {
    let _ = sockopt::set_socket_linger(socket, None);
}

/// For tunnels between gateways. Some NAT tables forget a connection after 30 s without a packet.
pub fn keep_alive_across_nat(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, NAT_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&socket, NAT_KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_keepcnt(&socket, NAT_KEEPALIVE_PROBES)?)
}

/// For connections that leave the node. Those that a listener accepts inherit this.
pub fn keep_alive(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_keepcnt(&socket, KEEPALIVE_PROBES)?)
}
