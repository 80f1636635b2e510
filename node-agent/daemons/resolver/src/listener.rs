//! The sockets of one address.
//!
//! Two of them pass from each process to its successor: one for UDP and one for TCP. The UDP sockets for further cores
//! join the first one's port with `SO_REUSEPORT`, and belong to their process alone. So the handover is the same as with
//! releases that have only one, in both directions.

use crate::responder::Responder;
use crate::tcp;
use crate::udp::Workers;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::num::NonZeroUsize;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// UDP and TCP sockets on the same port.
#[derive(Debug)]
pub struct Sockets {
    pub udp: UdpSocket,
    pub tcp: TcpListener,
}

/// Serves one address until it is dropped; queries that were already accepted are still answered.
pub struct Listener {
    sockets: Sockets,
    _udp: Workers,
    _stop_tcp: oneshot::Sender<()>,
}

impl Sockets {
    /// Fails if another program has the port, even if that is willing to share it.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let udp = UdpSocket::bind(address)?;
        let tcp = TcpListener::bind(udp.local_addr()?)?;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        Ok(Self { udp, tcp })
    }

    /// Starts serving, with this many threads for UDP. Queries that outlive the returned value finish in `tasks`.
    pub fn serve(self, responder: Responder, threads: NonZeroUsize, tasks: &mut JoinSet<()>) -> io::Result<Listener> {
        let tcp = tokio::net::TcpListener::from_std(self.tcp.try_clone()?)?;
        let udp = Workers::start(self.udp.try_clone()?, threads, &responder, tasks)?;
        let (stop_tcp, tcp_stopped) = oneshot::channel();
        tasks.spawn(tcp::serve(tcp, responder, tcp_stopped));
        Ok(Listener { sockets: self, _udp: udp, _stop_tcp: stop_tcp })
    }
}

impl Listener {
    /// The sockets, for a successor. Queries waiting in them are not lost.
    pub fn sockets(&self) -> &Sockets {
        &self.sockets
    }
}
