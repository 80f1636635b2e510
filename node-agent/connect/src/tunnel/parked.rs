//! A tunnel between two connections that belongs to no thread, so that any worker can take it.

use crate::counters::Counter;
use crate::tls::{Peer, Session};
use crate::tunnel::Tunnel;
use std::io;
use std::sync::Arc;
use tokio::net::TcpStream;

pub struct Parked {
    socket: std::net::TcpStream,
    session: Box<Session>,
}

impl Parked {
    pub fn new(socket: TcpStream, session: Session) -> Option<Self> {
        Some(Self { socket: socket.into_std().ok()?, session: Box::new(session) })
    }

    pub fn peer(&self) -> &Peer {
        &self.session.peer
    }

    /// Whether the peer has neither closed it nor sent anything.
    pub fn is_quiet(&self) -> bool {
        self.socket.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Gives it to the calling thread. `meter` counts its bytes on the wire.
    pub fn resume(self, meter: &Arc<Counter>) -> Option<Box<Tunnel>> {
        let mut tunnel = Tunnel::new(TcpStream::from_std(self.socket).ok()?, *self.session);
        tunnel.meter = Some(Arc::clone(meter));
        Some(tunnel)
    }
}

impl Tunnel {
    /// Its connection has to be settled. `None` if it cannot carry another.
    pub fn park(self) -> Option<Parked> {
        let is_idle = self.is_reusable() && self.input.is_empty() && self.output.is_empty();
        let Self { socket, cipher, protocol, peer, .. } = self;
        if is_idle { Parked::new(socket, Session { cipher, protocol, peer }) } else { None }
    }
}
