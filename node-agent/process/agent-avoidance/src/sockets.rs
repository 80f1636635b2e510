//! Sends probes and messages, and receives their answers.

use agent_core::cluster::probes;
use agent_core::datapath::{PEER_PORT, TUNNEL_PORT};
use avoidance::{Action, Body, Message, PortState};
use model::{NodeId, RoutedNode, RoutingSnapshot, overlay_address};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{RcvBufForce, SndBufForce};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

/// Ends before the kernel repeats the SYN: the detector makes its own attempts.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
const MESSAGE_BYTES_MAX: usize = 8 << 10;

pub enum Received {
    ProbeAnswer {
        from: IpAddr,
        nonce: u64,
    },
    PortAnswer {
        from: SocketAddr,
        state: PortState,
    },
    Message {
        from: IpAddr,
        message: Message,
    },
    /// A timeout, or a datagram that is not ours.
    Nothing,
}

pub struct Sockets {
    own: NodeId,
    probes: Endpoint,
    messages: Endpoint,
    connects: JoinSet<Received>,
    buffer: Box<[u8]>,
}

/// A socket that follows its address.
#[derive(Default)]
struct Endpoint {
    bound: Option<(SocketAddr, UdpSocket)>,
    has_failed: bool,
}

impl Sockets {
    pub fn new(own: NodeId) -> Self {
        Self {
            own,
            probes: Endpoint::default(),
            messages: Endpoint::default(),
            connects: JoinSet::new(),
            buffer: vec![0; MESSAGE_BYTES_MAX].into(),
        }
    }

    /// A node without peers takes no port.
    pub fn bind(&mut self, routing: &RoutingSnapshot) {
        let Some(own) = routing.nodes.get(self.own).filter(|_| routing.nodes.len() > 1) else { return };
        let Some(overlay) = overlay_address(&own.blocks) else { return };
        self.probes.bind(SocketAddr::new(own.address, 0));
        self.messages.bind(SocketAddr::new(overlay, PEER_PORT));
    }

    pub fn perform(&mut self, action: Action, routing: &RoutingSnapshot) {
        match action {
            Action::ProbeNode { address, nonce } => {
                // The last peer may have been removed.
                if let Some(own) = routing.nodes.get(self.own) {
                    self.probes.bind(SocketAddr::new(own.address, 0));
                }
                self.probes.send(&probes::datagram(nonce), SocketAddr::new(address, TUNNEL_PORT));
            }
            Action::Connect(address) => drop(self.connects.spawn(connect(address))),
            Action::Send(to, body) => self.send(body, routing.nodes.get(to).into_iter()),
            Action::Broadcast(body) => self.send(body, avoidance::peers(routing, self.own)),
        }
    }

    fn send<'a>(&self, body: Body, to: impl Iterator<Item = &'a RoutedNode>) {
        let bytes = serde_json::to_vec(&Message { from: self.own, body }).expect("a message has no map");
        for address in to.filter_map(|node| overlay_address(&node.blocks)) {
            self.messages.send(&bytes, SocketAddr::new(address, PEER_PORT));
        }
    }

    /// Cancelling it loses nothing.
    pub async fn receive(&mut self) -> Received {
        let mut probe = [0; probes::PROBE_BYTES + 1];
        tokio::select! {
            received = self.probes.receive(&mut probe, TUNNEL_PORT) => {
                let Some((from, bytes)) = received else { return Received::Nothing };
                probes::parse_answer(bytes).map_or(Received::Nothing, |nonce| Received::ProbeAnswer { from, nonce })
            }
            received = self.messages.receive(&mut self.buffer, PEER_PORT) => {
                let Some((from, bytes)) = received else { return Received::Nothing };
                match serde_json::from_slice(bytes) {
                    Ok(message) => Received::Message { from, message },
                    Err(error) => {
                        tracing::debug!(%from, %error, "ignored an invalid message from a peer");
                        Received::Nothing
                    }
                }
            }
            Some(finished) = self.connects.join_next() => finished.unwrap_or(Received::Nothing),
        }
    }
}

impl Endpoint {
    fn bind(&mut self, address: SocketAddr) {
        if self.bound.as_ref().is_some_and(|(bound, _)| *bound == address) {
            return;
        }
        match bind(address) {
            Ok(socket) => *self = Self { bound: Some((address, socket)), has_failed: false },
            // The data path has not assigned the overlay address yet.
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable || self.has_failed => {}
            Err(error) => {
                tracing::warn!(%address, %error, "failed to bind a UDP port, so news of failures spreads later; will retry");
                self.has_failed = true;
            }
        }
    }

    /// A datagram that cannot be sent is like one that is lost.
    fn send(&self, bytes: &[u8], to: SocketAddr) {
        if let Some((_, socket)) = &self.bound
            && let Err(error) = socket2::SockRef::from(socket).send_to(bytes, &to.into())
        {
            tracing::trace!(%to, %error, "failed to send to a peer");
        }
    }

    /// `None` unless the datagram is from this port.
    async fn receive<'a>(&self, buffer: &'a mut [u8], port: u16) -> Option<(IpAddr, &'a [u8])> {
        let Some((_, socket)) = &self.bound else { return std::future::pending().await };
        let (length, from) = socket.recv_from(buffer).await.ok()?;
        (from.port() == port).then_some((from.ip(), &buffer[..length]))
    }
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    /// Room for a datagram to or from each of thousands of nodes. Those that wait for a dead neighbour's address count too.
    const BUFFER_BYTES: usize = 4 << 20;

    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    if let Err(error) =
        setsockopt(&socket, SndBufForce, &BUFFER_BYTES).and(setsockopt(&socket, RcvBufForce, &BUFFER_BYTES))
    {
        tracing::debug!(%address, %error, "failed to enlarge the socket's buffers");
    }
    UdpSocket::from_std(socket)
}

async fn connect(address: SocketAddr) -> Received {
    match ingress::probe_port(address, CONNECT_TIMEOUT).await {
        Ok(true) => Received::PortAnswer { from: address, state: PortState::Open },
        Ok(false) => Received::PortAnswer { from: address, state: PortState::Closed },
        Err(error) => {
            tracing::trace!(%address, %error, "a probe got no answer");
            Received::Nothing
        }
    }
}
