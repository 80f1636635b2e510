//! A listener: what it is for, its limits, and the loop that accepts its connections.

use crate::http;
use crate::net::Netns;
use crate::outbound::Caller;
use crate::protocol::{Exposed, Inbound, Outbound};
use crate::tls::HandshakeLimit;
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

/// Open connections at an address that a job declares; more wait in the kernel. Each listener has its own limit, so
/// that checks get through to a busy service.
const CONNECTIONS_MAX: usize = 4096;
/// For all connections that leave an allocation.
const STEERED_CONNECTIONS_MAX: usize = 32 << 10;
/// For listeners that serve the whole node.
const NODE_CONNECTIONS_MAX: usize = 256 << 10;
/// Far below the connection limit of a listener, so that handshakes cannot exhaust that.
const HANDSHAKES_MAX: usize = 512;
/// A burst of connections takes as many handshakes while the pools are empty.
const NODE_HANDSHAKES_MAX: usize = 8192;

#[derive(Clone, PartialEq)]
pub enum Purpose {
    /// The node's listener for tunnels.
    Tunnels(SocketAddr),
    /// A gateway's listener for other sites.
    Gateway(SocketAddr),
    Steered(Callers),
    Inbound(Inbound),
    Outbound(Outbound),
    Exposed(Exposed),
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
    permits: Arc<Semaphore>,
    /// Those of other nodes' processes are limited apart, so that a flood from elsewhere evicts none of them.
    handshakes: [HandshakeLimit; 2],
    closed: watch::Sender<bool>,
    is_replaced: AtomicBool,
}

/// A connection that no worker has yet.
pub struct Incoming {
    pub socket: OwnedFd,
    pub peer: SocketAddr,
    pub listener: Arc<Listener>,
    pub permit: Option<OwnedSemaphorePermit>,
}

impl Purpose {
    /// `None` if the kernel chooses it.
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Tunnels(address) | Self::Gateway(address) => Some(*address),
            Self::Steered(_) => None,
            Self::Inbound(inbound) => Some(inbound.listen),
            Self::Outbound(outbound) => Some(outbound.listen),
            Self::Exposed(exposed) => Some(exposed.listen),
            Self::Http(listener) => Some(listener.address()),
        }
    }

    fn connections_max(&self, netns: &Netns) -> usize {
        let configured = |limit: Option<u32>| limit.filter(|limit| *limit > 0).map(|limit| limit as usize);
        match self {
            Self::Tunnels(_) => NODE_CONNECTIONS_MAX,
            Self::Steered(_) if netns.is_host() => NODE_CONNECTIONS_MAX,
            Self::Steered(_) => STEERED_CONNECTIONS_MAX,
            // See [`Listener::is_crowded`].
            Self::Inbound(inbound) => configured(inbound.settings.max_connections).unwrap_or(2 * CONNECTIONS_MAX),
            Self::Outbound(outbound) => configured(outbound.settings.max_connections).unwrap_or(CONNECTIONS_MAX),
            // Its connections are handshakes and heartbeats. Tunnels count for their sites.
            Self::Gateway(_) => STEERED_CONNECTIONS_MAX,
            Self::Exposed(_) | Self::Http(_) => CONNECTIONS_MAX,
        }
    }
}

impl Listener {
    pub fn new(purpose: Purpose, netns: Arc<Netns>) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(purpose.connections_max(&netns))),
            purpose,
            netns,
            handshakes: [HANDSHAKES_MAX, NODE_HANDSHAKES_MAX].map(HandshakeLimit::new),
            closed: watch::Sender::new(false),
            is_replaced: AtomicBool::new(false),
        }
    }

    /// As whom its clients connect. `cgroup` is one of [`Callers::by_cgroup`].
    pub fn caller(&self, cgroup: Option<u64>, id: u64) -> Caller {
        let names = |names: &[String]| names.iter().map(|name| Arc::from(name.as_str())).collect();
        let (identities, upstream) = match &self.purpose {
            Purpose::Steered(Callers { by_cgroup, others }) => {
                (names(cgroup.and_then(|cgroup| by_cgroup.get(&cgroup)).unwrap_or(others)), None)
            }
            Purpose::Outbound(upstream) => (names(std::slice::from_ref(&upstream.service)), Some(upstream)),
            Purpose::Http(listener) => (listener.identity().into_iter().map(Arc::from).collect(), None),
            Purpose::Tunnels(_) | Purpose::Gateway(_) | Purpose::Inbound(_) | Purpose::Exposed(_) => (names(&[]), None),
        };
        Caller {
            identities,
            address: None,
            datacenter: upstream.and_then(|upstream| upstream.datacenter.clone()),
            settings: upstream.map(|upstream| upstream.settings.clone()).unwrap_or_default(),
            netns: Arc::clone(&self.netns),
            is_explicit: !matches!(self.purpose, Purpose::Steered(_)),
            id,
        }
    }

    pub fn handshakes(&self, is_node: bool) -> &HandshakeLimit {
        &self.handshakes[usize::from(is_node)]
    }

    /// Whether tunnels must not stay idle, so that they never keep a connection waiting.
    pub fn is_crowded(&self) -> bool {
        self.is_closed() || self.permits.available_permits() < CONNECTIONS_MAX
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

    /// Accepts the connections of one of its sockets until it is closed.
    #[expect(deprecated, reason = "its successor is unsafe; the socket is owned, so its descriptor stays the same")]
    pub async fn accept(self: Arc<Self>, socket: TcpListener, serve: impl Fn(Incoming)) -> io::Result<()> {
        let (socket, mut closed) = (AsyncFd::with_interest(socket, Interest::READABLE)?, self.closed.subscribe());
        let serve = |(socket, peer), permit| serve(Incoming { socket, peer, listener: Arc::clone(&self), permit });
        let accepting = async {
            // The permit is taken last: another socket of this listener may need it first.
            while let Ok(mut readable) = socket.readable().await {
                let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
                if self.is_replaced.load(Relaxed) {
                    return;
                }
                match accept_one(socket.get_ref()) {
                    Ok(accepted) => serve(accepted, permit),
                    Err(Errno::AGAIN) => readable.clear_ready(),
                    Err(Errno::CONNABORTED) => {}
                    // Out of memory or file descriptors; others may end soon.
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
                tokio::task::coop::consume_budget().await;
            }
        };
        tokio::select! {
            () = accepting => {}
            _ = closed.wait_for(|closed| *closed) => {}
        }
        if self.is_replaced.load(Relaxed) {
            return Ok(());
        }
        // If the socket stays open for a successor, clients could keep this going.
        for accepted in std::iter::from_fn(|| accept_one(socket.get_ref()).ok()).take(CONNECTIONS_MAX) {
            serve(accepted, Arc::clone(&self.permits).try_acquire_owned().ok());
        }
        Ok(())
    }
}

fn accept_one(socket: &TcpListener) -> Result<(OwnedFd, SocketAddr), Errno> {
    let (accepted, peer) = acceptfrom_with(socket, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC)?;
    Ok((accepted, peer.and_then(|peer| peer.try_into().ok()).ok_or(Errno::CONNABORTED)?))
}
