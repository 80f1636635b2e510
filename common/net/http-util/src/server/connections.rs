//! Limits the open connections of an HTTP server, so that the rest of the process never runs out of file descriptors.
//! At the limit, the connection that has been idle for the longest is evicted: idle clients, and those that send a
//! request byte by byte, cannot lock others out. Connections with a request in progress stay, because blocking queries
//! and streams last long.

use axum::body::{Body, Bytes};
use hyper::body::{Frame, SizeHint};
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::Notify;

/// Enough for every agent and watcher of a large cluster.
const CONNECTIONS_MAX: usize = 32_768;
/// Maximum number of connections from one address, except for programs on this machine. There may be a load balancer in
/// front, or a node full of watchers.
pub const CONNECTIONS_PER_CLIENT_MAX: usize = 4096;

pub struct ConnectionLimiter {
    state: Mutex<State>,
    max: usize,
    per_client_max: usize,
}

#[derive(Default)]
struct State {
    count: usize,
    peers: HashMap<IpAddr, usize>,
    /// The connections without a request, in the order in which they became idle.
    idle: BTreeMap<u64, Arc<Notify>>,
    last_idle_key: u64,
    evicted: u64,
    refused: u64,
    without_tls: u64,
    malformed: u64,
    timed_out: u64,
}

/// Counters of open and closed connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionStats {
    pub open: usize,
    /// Closed while idle, to admit a new connection.
    pub evicted: u64,
    /// Closed at once, because every other connection had a request in progress, or the peer had too many.
    pub refused: u64,
    /// Closed because the TLS handshake failed or took too long, or another machine spoke plain HTTP.
    pub without_tls: u64,
    /// Closed because the client sent invalid HTTP or too long headers.
    pub malformed: u64,
    /// Closed because no complete request arrived in time.
    pub timed_out: u64,
}

impl Default for ConnectionLimiter {
    /// Takes a third of the process' file descriptors at most: an agent has two such servers.
    fn default() -> Self {
        let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(limit, _)| limit / 3);
        Self::new(usize::try_from(files).unwrap_or(usize::MAX).clamp(64, CONNECTIONS_MAX))
    }
}

impl ConnectionLimiter {
    pub(crate) fn new(max: usize) -> Self {
        Self { state: Mutex::default(), max, per_client_max: CONNECTIONS_PER_CLIENT_MAX }
    }

    /// Overrides [`CONNECTIONS_PER_CLIENT_MAX`].
    pub fn with_per_client_max(per_client_max: usize) -> Self {
        Self { per_client_max, ..Self::default() }
    }

    pub fn stats(&self) -> ConnectionStats {
        let state = self.lock();
        ConnectionStats {
            open: state.count,
            evicted: state.evicted,
            refused: state.refused,
            without_tls: state.without_tls,
            malformed: state.malformed,
            timed_out: state.timed_out,
        }
    }

    /// Takes a slot for a new connection, or returns `None` if none is available.
    pub(crate) fn admit(self: &Arc<Self>, peer: IpAddr) -> Option<Arc<ConnectionSlot>> {
        let mut state = self.lock();
        let peer = Some(peer.to_canonical()).filter(|peer| !peer.is_loopback());
        if peer.and_then(|peer| state.peers.get(&peer)).is_some_and(|count| *count >= self.per_client_max) {
            state.refused += 1;
            return None;
        }
        if state.count >= self.max {
            let Some((_, evict)) = state.idle.pop_first() else {
                state.refused += 1;
                return None;
            };
            evict.notify_one();
            state.evicted += 1;
        }
        state.count += 1;
        peer.into_iter().for_each(|peer| *state.peers.entry(peer).or_default() += 1);
        drop(state);
        let (evict, requests, idle_key) = Default::default();
        let slot = ConnectionSlot { limiter: Arc::clone(self), peer, evict, requests, idle_key };
        slot.set_idle(true);
        Some(Arc::new(slot))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// The slot that a connection holds until it is closed.
pub(crate) struct ConnectionSlot {
    limiter: Arc<ConnectionLimiter>,
    /// The client's address, unless it is on loopback.
    peer: Option<IpAddr>,
    evict: Arc<Notify>,
    /// The requests in progress. With HTTP/2 there may be several.
    requests: Mutex<usize>,
    /// Its key among the idle connections.
    idle_key: Mutex<Option<u64>>,
}

impl ConnectionSlot {
    /// Resolves when the connection is evicted.
    pub async fn evicted(&self) {
        self.evict.notified().await;
    }

    /// Counts a connection that was closed for lack of TLS.
    pub fn count_without_tls(&self) {
        self.limiter.lock().without_tls += 1;
    }

    /// Counts a connection that was closed because of a malformed request or a timeout.
    pub fn count_error(&self, error: &hyper::Error) {
        let mut state = self.limiter.lock();
        state.malformed += u64::from(error.is_parse());
        state.timed_out += u64::from(error.is_timeout());
    }

    /// The connection has a request until the returned value is dropped.
    pub fn begin_request(self: Arc<Self>) -> RequestGuard {
        self.count_requests(|requests| requests + 1);
        RequestGuard(self)
    }

    fn count_requests(&self, change: impl FnOnce(usize) -> usize) {
        let mut requests = self.requests.lock();
        let before = *requests;
        *requests = change(before);
        if (before == 0) != (*requests == 0) {
            self.set_idle(*requests == 0);
        }
    }

    fn set_idle(&self, is_idle: bool) {
        let mut idle_key = self.idle_key.lock();
        let mut state = self.limiter.lock();
        if let Some(key) = idle_key.take() {
            state.idle.remove(&key);
        }
        if is_idle {
            state.last_idle_key += 1;
            *idle_key = Some(state.last_idle_key);
            let key = state.last_idle_key;
            state.idle.insert(key, Arc::clone(&self.evict));
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.set_idle(false);
        let mut state = self.limiter.lock();
        state.count -= 1;
        let Some(peer) = self.peer else { return };
        match state.peers.get_mut(&peer) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(state.peers.remove(&peer)),
        }
    }
}

pub(crate) struct RequestGuard(Arc<ConnectionSlot>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.count_requests(|requests| requests - 1);
    }
}

/// A response body. Its request counts as in progress until it is dropped.
pub(crate) struct GuardedBody {
    pub body: Body,
    pub _guard: Option<RequestGuard>,
}

impl hyper::body::Body for GuardedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::net::Ipv4Addr;

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn the_longest_idle_connection_is_evicted_and_never_an_active_one() {
        let limiter = Arc::new(ConnectionLimiter::new(3));
        let [active, idle, later] = [(); 3].map(|()| limiter.admit(LOOPBACK).unwrap());
        let request = Arc::clone(&active).begin_request();
        // Another one of the same connection, which ends first.
        drop(Arc::clone(&active).begin_request());
        let served = Arc::clone(&idle).begin_request();
        drop(served);
        let fourth = limiter.admit(LOOPBACK).unwrap();
        let is_evicted = [&active, &idle, &later, &fourth].map(|slot| slot.evicted().now_or_never().is_some());
        assert_eq!(is_evicted, [false, false, true, false]);
        drop(later);
        let busy = [idle, fourth].map(ConnectionSlot::begin_request);
        assert!(limiter.admit(LOOPBACK).is_none(), "every connection has a request in progress");
        let stats = limiter.stats();
        assert_eq!((stats.open, stats.evicted, stats.refused), (3, 1, 1));
        drop(busy);
        assert!(limiter.admit(LOOPBACK).is_some());
        drop((request, active));
        assert_eq!(limiter.stats().open, 0);
    }

    #[test]
    fn one_client_cannot_take_every_slot() {
        let limiter = Arc::new(ConnectionLimiter::with_per_client_max(9));
        let remote = IpAddr::from([10, 0, 0, 1]);
        let mut held: Vec<_> = (0..9).map(|_| limiter.admit(remote).unwrap()).collect();
        assert!(limiter.admit(remote).is_none());
        let _others = [IpAddr::from([10, 0, 0, 2]), LOOPBACK].map(|other| limiter.admit(other).unwrap());
        held.pop();
        assert!(limiter.admit(remote).is_some());
        held.clear();
        assert_eq!(limiter.lock().peers.len(), 1);
    }
}
