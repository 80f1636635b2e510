//! A listener: what it is for, its limits, and the loop that accepts its connections.

use crate::http;
use crate::net::{HeldConnection, HeldConnections, Netns, socket};
use crate::outbound::Caller;
use crate::protocol::{Exposed, Inbound, Outbound, ProxyOptions};
use crate::tls::HandshakeLimit;
use bpf_loader::{Syn, SynFilter};
use ingress::log_failure;
use rustix::io::Errno;
use rustix::net::{SocketFlags, acceptfrom_with};
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::sleep;

/// The limit of open connections at an address that a job declares; further ones wait in the kernel. Each listener has
/// its own limit, so that health checks get through to a busy service.
const CONNECTIONS_MAX: usize = 4096;
/// The limit for all connections that leave one allocation.
const REDIRECTED_CONNECTIONS_MAX: usize = 32 << 10;
/// The limit for a listener that serves the whole node.
const NODE_CONNECTIONS_MAX: usize = 256 << 10;
/// This is far below the connection limit of a listener, so that stalled handshakes cannot exhaust that.
const HANDSHAKES_MAX: usize = 512;
/// The limit for handshakes from known nodes. While their pools are empty, each connection of a burst needs one.
const NODE_HANDSHAKES_MAX: usize = 8192;
/// How often a closed listener looks whether its held connections have been answered.
const HELD_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, PartialEq)]
pub enum Purpose {
    /// The node's listener for tunnels.
    Tunnels(SocketAddr),
    /// A gateway's listener for other sites.
    Gateway(SocketAddr),
    /// Connections that the kernel redirects from one network namespace.
    Redirected(Callers),
    /// A sidecar port, at which one service takes tunnels.
    Inbound(Inbound),
    /// An upstream that a job declares.
    Outbound(Outbound),
    /// A port through which the node's health checks reach a service.
    Exposed(Exposed),
    /// An ingress gateway, or paths that are exposed without TLS.
    Http(http::Listener),
}

/// Who connects from a network namespace.
#[derive(Clone, PartialEq, Eq)]
pub struct Callers {
    pub by_cgroup: BTreeMap<u64, Vec<String>>,
    pub others: Vec<String>,
}

pub struct Listener {
    pub purpose: Purpose,
    pub netns: Arc<Netns>,
    /// Only for redirected connections, and only if the filter has loaded.
    pub held: Option<Arc<HeldConnections>>,
    permits: Arc<Semaphore>,
    /// Handshakes from known nodes have their own limit, so that a flood from elsewhere evicts none of them.
    pub node_handshakes: HandshakeLimit,
    pub other_handshakes: HandshakeLimit,
    closed: watch::Sender<bool>,
    is_replaced: AtomicBool,
}

/// A connection that no worker has yet.
pub struct Incoming {
    pub socket: IncomingSocket,
    pub peer: SocketAddr,
    pub listener: Arc<Listener>,
    pub permit: Option<OwnedSemaphorePermit>,
}

pub enum IncomingSocket {
    Accepted(OwnedFd),
    Held(HeldConnection),
}

impl Purpose {
    /// The address to listen on, or `None` if the kernel chooses it.
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Tunnels(address) | Self::Gateway(address) => Some(*address),
            Self::Redirected(_) => None,
            Self::Inbound(inbound) => Some(inbound.listen),
            Self::Outbound(outbound) => Some(outbound.listen),
            Self::Exposed(exposed) => Some(exposed.listen),
            Self::Http(listener) => Some(listener.address()),
        }
    }

    fn connections_max(&self, netns: &Netns) -> usize {
        match self {
            Self::Tunnels(_) => NODE_CONNECTIONS_MAX,
            Self::Redirected(_) if netns.is_host() => NODE_CONNECTIONS_MAX,
            Self::Redirected(_) => REDIRECTED_CONNECTIONS_MAX,
            // Idle tunnels may take up half of this; see `Listener::is_near_connection_limit`.
            Self::Inbound(inbound) => configured_limit(&inbound.settings).unwrap_or(2 * CONNECTIONS_MAX),
            Self::Outbound(outbound) => configured_limit(&outbound.settings).unwrap_or(CONNECTIONS_MAX),
            // This limits only handshakes and heartbeats. An established tunnel counts against its site's limit.
            Self::Gateway(_) => REDIRECTED_CONNECTIONS_MAX,
            Self::Exposed(_) | Self::Http(_) => CONNECTIONS_MAX,
        }
    }
}

impl Listener {
    pub fn new(purpose: Purpose, netns: Arc<Netns>, held: Option<Arc<HeldConnections>>) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(purpose.connections_max(&netns))),
            purpose,
            netns,
            held,
            node_handshakes: HandshakeLimit::new(NODE_HANDSHAKES_MAX),
            other_handshakes: HandshakeLimit::new(HANDSHAKES_MAX),
            closed: watch::Sender::new(false),
            is_replaced: AtomicBool::new(false),
        }
    }

    /// Describes the listener's clients as a caller. `cgroup` is a key of [`Callers::by_cgroup`].
    pub fn caller(&self, cgroup: Option<u64>, id: u64) -> Caller {
        let identities = match &self.purpose {
            Purpose::Redirected(Callers { by_cgroup, others }) => {
                let names = cgroup.and_then(|cgroup| by_cgroup.get(&cgroup)).unwrap_or(others);
                names.iter().map(|name| Arc::from(name.as_str())).collect()
            }
            Purpose::Outbound(upstream) => Arc::from([Arc::from(upstream.service.as_str())]),
            Purpose::Http(listener) => listener.identity().into_iter().map(Arc::from).collect(),
            Purpose::Tunnels(_) | Purpose::Gateway(_) | Purpose::Inbound(_) | Purpose::Exposed(_) => Arc::default(),
        };
        let upstream = match &self.purpose {
            Purpose::Outbound(upstream) => Some(upstream),
            _ => None,
        };
        Caller {
            identities,
            address: None,
            datacenter: upstream.and_then(|upstream| upstream.datacenter.clone()),
            settings: upstream.map(|upstream| upstream.settings.clone()).unwrap_or_default(),
            netns: Arc::clone(&self.netns),
            is_explicit: !matches!(self.purpose, Purpose::Redirected(_)),
            id,
        }
    }

    /// Whether so few permits are left that idle tunnels must be closed, so that they never keep a connection waiting.
    pub fn is_near_connection_limit(&self) -> bool {
        self.permits.available_permits() < CONNECTIONS_MAX
    }

    /// Stops accepting, after the connections in the backlog.
    pub fn close(&self) {
        self.closed.send_replace(true);
    }

    /// Leaves the backlog to the listener that now has the same sockets. This one's identities may have no certificates
    /// any more.
    pub fn hand_over(&self) {
        self.is_replaced.store(true, Relaxed);
    }

    pub fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Takes on the connection of a held SYN. At the connection limit the SYN is dropped, as by a full backlog.
    pub fn hold(self: Arc<Self>, syn: Syn) -> Option<Incoming> {
        let Some(permit) = self.try_permit() else {
            log_failure!("dropped a SYN from {}: its network namespace has too many connections", syn.client);
            return None;
        };
        let socket = IncomingSocket::Held(self.held.as_ref()?.hold(syn)?);
        Some(Incoming { socket, peer: syn.client, listener: self, permit: Some(permit) })
    }

    /// Accepts the connections of one of its sockets until it is closed.
    #[expect(deprecated, reason = "its successor is unsafe; the socket is owned, so its descriptor stays the same")]
    pub async fn accept(self: Arc<Self>, socket: TcpListener, serve: impl Fn(Incoming)) -> io::Result<()> {
        let socket = AsyncFd::with_interest(socket, Interest::READABLE)?;
        let serve = |accepted, permit| {
            if let Some(incoming) = self.incoming(accepted, permit) {
                serve(incoming);
            }
        };
        let accepting = async {
            // Take a permit only once a connection is waiting, because another socket of this listener may need it
            // first. A held connection has its permit already.
            while let Ok(mut readable) = socket.readable().await {
                let permit = match self.held {
                    Some(_) => None,
                    None => Arc::clone(&self.permits).acquire_owned().await.ok(),
                };
                if self.is_replaced.load(Relaxed) {
                    return;
                }
                match accept_one(socket.get_ref()) {
                    Ok(accepted) => serve(accepted, permit),
                    Err(Errno::AGAIN) => readable.clear_ready(),
                    Err(Errno::CONNABORTED) => {}
                    // The process is out of file descriptors or memory, so wait for other connections to end.
                    Err(errno) => {
                        log_failure!("failed to accept a connection; will retry: {errno}");
                        sleep(Duration::from_millis(10)).await;
                    }
                }
                tokio::task::coop::consume_budget().await;
            }
        };
        tokio::select! {
            () = accepting => {}
            () = self.wait_until_closed(socket.get_ref()) => {}
        }
        if self.is_replaced.load(Relaxed) {
            return Ok(());
        }

        // Serve the backlog, which closing the socket would reset. This is bounded, because the socket may stay open
        // for a successor, and clients could then keep the loop going.
        for accepted in std::iter::from_fn(|| accept_one(socket.get_ref()).ok()).take(CONNECTIONS_MAX) {
            serve(accepted, self.try_permit());
        }
        Ok(())
    }

    /// Returns when the listener is closed, and no held connection needs the socket any more.
    async fn wait_until_closed(&self, socket: &TcpListener) {
        drop(self.closed.subscribe().wait_for(|closed| *closed).await);
        let Some(held) = self.held.as_ref().filter(|_| !self.is_replaced.load(Relaxed)) else { return };
        // Without the filter, no further connection is held.
        if let Err(error) = SynFilter::detach(socket) {
            return log_failure!("failed to detach the filter of a closed listener: {error}");
        }
        // The first pause is for the SYNs that are still in the filter's queue.
        sleep(HELD_POLL_INTERVAL).await;
        while !held.is_empty() {
            sleep(HELD_POLL_INTERVAL).await;
        }
    }

    /// Returns `None` if the accepted connection needs no task of its own: it was held, or it exceeds the limit.
    fn incoming(
        self: &Arc<Self>,
        (mut socket, peer): (OwnedFd, SocketAddr),
        mut permit: Option<OwnedSemaphorePermit>,
    ) -> Option<Incoming> {
        if let Some(held) = &self.held {
            socket = held.deliver(peer, socket)?;
            permit = permit.or_else(|| self.try_permit());
            if permit.is_none() {
                log_failure!("reset the connection from {peer}: its network namespace has too many connections");
                socket::reset_on_close(socket);
                return None;
            }
        }
        Some(Incoming { socket: IncomingSocket::Accepted(socket), peer, listener: Arc::clone(self), permit })
    }

    fn try_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }
}

/// The connection limit that a job sets. A limit of 0 stands for the default.
fn configured_limit(settings: &ProxyOptions) -> Option<usize> {
    settings.max_connections.filter(|limit| *limit > 0).map(|limit| limit as usize)
}

fn accept_one(socket: &TcpListener) -> Result<(OwnedFd, SocketAddr), Errno> {
    let (accepted, peer) = acceptfrom_with(socket, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC)?;
    let peer = peer.and_then(|peer| peer.try_into().ok()).ok_or(Errno::CONNABORTED)?;
    Ok((accepted, peer))
}
