//! Finds out whether a TCP port is open, without giving its program a connection.

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, socket_with, sockopt};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;

/// `true` if the port accepts a SYN, and `false` if it refuses. An error says nothing about the port.
pub async fn probe_port(address: SocketAddr, timeout: Duration) -> io::Result<bool> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)?;
    // The kernel delays the last step of the handshake, and closing sends a reset in its place.
    sockopt::set_tcp_quickack(&socket, false)?;
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    match connect(&socket, &address) {
        Ok(()) | Err(Errno::INPROGRESS) => {}
        // Even a refusal is this node's own here, as when its mesh proxy is down.
        Err(error) => return Err(error.into()),
    }

    let stream = TcpStream::from_std(socket.into())?;
    tokio::time::timeout(timeout, stream.writable()).await??;
    match stream.take_error()? {
        None => Ok(true),
        Some(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(false),
        Some(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_probe_tells_open_from_closed() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        for _ in 0..20 {
            assert!(probe_port(address, Duration::from_secs(5)).await.unwrap());
        }
        // A handshake completes only if this process is held up for 200 ms in the middle of it.
        assert!(std::iter::from_fn(|| listener.accept().ok()).count() < 10, "the listener has got the probes");

        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        assert!(!probe_port(closed.local_addr().unwrap(), Duration::from_secs(5)).await.unwrap());
    }
}
