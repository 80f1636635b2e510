//! An idle tunnel that is registered with no thread's runtime, so that any worker can take it.

use crate::counters::Counter;
use crate::tls::{Peer, Session};
use crate::tunnel::Tunnel;
use ingress::log_failure;
use std::io;
use std::sync::Arc;
use tokio::net::TcpStream;

pub struct Parked {
    socket: std::net::TcpStream,
    session: Box<Session>,
}

impl Parked {
    /// Takes the socket out of the calling thread's runtime. A failure is logged.
    pub fn new(socket: TcpStream, session: Session) -> Option<Self> {
        match socket.into_std() {
            Ok(socket) => Some(Self { socket, session: Box::new(session) }),
            Err(error) => {
                log_failure!("failed to deregister a tunnel's socket; closing it: {error}");
                None
            }
        }
    }

    pub fn peer(&self) -> &Peer {
        &self.session.peer
    }

    /// Whether the peer has neither closed it nor sent anything.
    pub fn is_quiet(&self) -> bool {
        self.socket.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Gives the tunnel to the calling thread. `meter` counts its bytes on the wire. A failure is logged.
    pub fn resume(self, meter: &Arc<Counter>) -> Option<Box<Tunnel>> {
        let socket = match TcpStream::from_std(self.socket) {
            Ok(socket) => socket,
            Err(error) => {
                log_failure!("failed to register a tunnel's socket; closing it: {error}");
                return None;
            }
        };
        let mut tunnel = Tunnel::new(socket, *self.session);
        tunnel.meter = Some(Arc::clone(meter));
        Some(tunnel)
    }
}

impl Tunnel {
    /// Parks a tunnel whose connection has been settled. Returns `None` if it cannot carry another connection.
    pub fn park(self) -> Option<Parked> {
        let is_idle = self.is_reusable() && self.input.is_empty() && self.output.is_empty();
        let Self { socket, cipher, protocol, peer, .. } = self;
        if is_idle { Parked::new(socket, Session { cipher, protocol, peer }) } else { None }
    }
}
