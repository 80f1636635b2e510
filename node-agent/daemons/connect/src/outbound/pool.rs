//! A worker's idle tunnels. Reusing a tunnel saves a connection the TCP and TLS handshakes.

use crate::gateway::Path;
use crate::net::{NetnsId, socket};
use crate::tables::Identities;
use crate::tls::Identity;
use crate::tunnel::Tunnel;
use foldhash::HashMap;
use ingress::log_failure;
use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

/// The most idle tunnels that a worker keeps. Each takes a few kilobytes and a port.
const IDLE_MAX: usize = 1024;
/// This is shorter than the time after which the other node closes an idle tunnel, so that the two do not race.
const IDLE_SECONDS_MAX: u32 = 30;

/// Tunnels with the same key are interchangeable.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PoolKey {
    pub source: Arc<str>,
    pub destination: Arc<str>,
    pub listener: SocketAddr,
    /// A tunnel must not outlive the allocation from whose namespace it was made.
    pub netns: NetnsId,
}

/// A tunnel in use, with what is needed to return it to its pool.
pub struct Lease {
    pub tunnel: Box<Tunnel>,
    pub return_to: ReturnTo,
    /// The certificate that this side presented when the tunnel was made.
    pub own: Arc<Identity>,
}

/// The pool in which a tunnel waits for its next connection.
pub enum ReturnTo {
    /// The worker's own [`Pool`].
    WorkerPool(PoolKey),
    /// The idle tunnels to another site's gateway, which all workers share. The instant is when the tunnel was made.
    GatewayPath(Arc<Path>, Instant),
}

#[derive(Default)]
pub struct Pool {
    /// The tunnels, each with the second in which it became idle. The most recently used one is last.
    idle: RefCell<HashMap<PoolKey, Vec<(Lease, u32)>>>,
    count: Cell<usize>,
    /// The pool's clock, which [`Self::on_second`] advances.
    second: Cell<u32>,
}

impl Pool {
    /// Takes the most recently used tunnel, so that the tunnels that only a burst has needed stay idle and expire.
    pub fn take(&self, key: &PoolKey, own: &Arc<Identity>) -> Option<Lease> {
        let mut idle = self.idle.borrow_mut();
        let tunnels = idle.get_mut(key)?;
        loop {
            let (lease, _) = tunnels.pop()?;
            self.count.set(self.count.get() - 1);
            // A tunnel is closed instead if this side's certificate was replaced, or if the peer's has expired.
            if Arc::ptr_eq(&lease.own, own) && SystemTime::now() <= lease.tunnel.peer.valid_until {
                return Some(lease);
            }
        }
    }

    /// Returns a tunnel to its pool, or closes it if it cannot be reused. Its connection must have been settled.
    pub fn put(&self, mut lease: Lease) {
        let key = match &lease.return_to {
            ReturnTo::WorkerPool(key) => key.clone(),
            ReturnTo::GatewayPath(path, made_at) => return path.idle_tunnels.put(*lease.tunnel, lease.own, *made_at),
        };
        if lease.tunnel.is_reusable() && self.count.get() < IDLE_MAX {
            lease.tunnel.clear_guard();
            self.count.set(self.count.get() + 1);
            self.idle.borrow_mut().entry(key).or_default().push((lease, self.second.get()));
        }
    }

    /// Closes all tunnels with this key, after one of them has turned out to be stale.
    pub fn on_stale(&self, key: &PoolKey, error: &io::Error) {
        if !socket::is_closed_by_peer(error) {
            log_failure!("a pooled tunnel to {} is stale; making a new one: {error}", key.listener);
        }
        if let Some(tunnels) = self.idle.borrow_mut().remove(key) {
            self.count.set(self.count.get() - tunnels.len());
        }
    }

    /// Closes the tunnels that have been idle for too long, or whose certificate was replaced.
    pub fn on_second(&self, identities: &Identities) {
        let now = self.second.get() + 1;
        self.second.set(now);
        let mut idle = self.idle.borrow_mut();
        idle.retain(|_, tunnels| {
            tunnels.retain(|(lease, since)| now - since <= IDLE_SECONDS_MAX && identities.is_current(&lease.own));
            !tunnels.is_empty()
        });
        self.count.set(idle.values().map(Vec::len).sum());
    }
}
