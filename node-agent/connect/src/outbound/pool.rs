//! A worker's idle tunnels.

use crate::gateway::Path;
use crate::net::NetnsId;
use crate::tables::Identities;
use crate::tls::Identity;
use crate::tunnel::Tunnel;
use foldhash::HashMap;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

/// Each takes a few kilobytes and a port.
const IDLE_MAX: usize = 1024;
/// Shorter than the time after which servers close a tunnel.
const IDLE_SECONDS_MAX: u32 = 30;

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PoolKey {
    pub source: Arc<str>,
    pub destination: Arc<str>,
    pub listener: SocketAddr,
    /// A tunnel must not outlive the allocation from whose namespace it was made.
    pub netns: NetnsId,
}

/// A tunnel, with what is needed to put it into the pool.
pub struct Lease {
    pub tunnel: Box<Tunnel>,
    pub home: Home,
    /// The certificate that it was made with.
    pub own: Arc<Identity>,
}

/// Where a tunnel waits for its next connection.
pub enum Home {
    Pool(PoolKey),
    /// Among the spares for another site's gateway, with the time at which it was made.
    Path(Arc<Path>, Instant),
}

#[derive(Default)]
pub struct Pool {
    /// With the second in which each became idle, the latest last.
    idle: RefCell<HashMap<PoolKey, Vec<(Lease, u32)>>>,
    count: Cell<usize>,
    second: Cell<u32>,
}

impl Pool {
    /// The tunnel that was used last, so that those which only a burst has needed expire.
    pub fn take(&self, key: &PoolKey, own: &Arc<Identity>) -> Option<Lease> {
        let mut idle = self.idle.borrow_mut();
        let tunnels = idle.get_mut(key)?;
        loop {
            let (lease, _) = tunnels.pop()?;
            self.count.set(self.count.get() - 1);
            if Arc::ptr_eq(&lease.own, own) && SystemTime::now() <= lease.tunnel.peer.valid_until {
                return Some(lease);
            }
        }
    }

    /// The tunnel's connection has to be settled.
    pub fn put(&self, mut lease: Lease) {
        let key = match &lease.home {
            Home::Pool(key) => key.clone(),
            Home::Path(path, made_at) => return path.spares.put(*lease.tunnel, lease.own, *made_at),
        };
        if lease.tunnel.is_reusable() && self.count.get() < IDLE_MAX {
            lease.tunnel.clear_guard();
            self.count.set(self.count.get() + 1);
            self.idle.borrow_mut().entry(key).or_default().push((lease, self.second.get()));
        }
    }

    /// Closes the tunnels that are like one which has turned out to be stale.
    pub fn discard(&self, key: &PoolKey) {
        let discarded = self.idle.borrow_mut().remove(key);
        self.count.set(self.count.get() - discarded.map_or(0, |tunnels| tunnels.len()));
    }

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
