//! Connections to instances. Each thread has its own pool, so that nothing is shared or locked.
//! Instances that refuse connections are ejected for a while.

pub(crate) mod lost_nodes;
pub(crate) mod tls;

use crate::downstream::activity::{LocalExecutor, now};
use crate::http::body::RequestBody;
use crate::upstream::lost_nodes::LostNodes;
use crate::worker::HEAD_BYTES_MAX;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use route_tags::{Rules, Target, Upstream};
use rustix::net::sockopt;
use std::cell::RefCell;
use std::collections::HashMap;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for connecting. In the same cluster it takes less than a millisecond, or a second if a
/// packet is lost.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of idle connections per instance and thread.
const IDLE_CONNECTIONS_MAX: usize = 256;
const IDLE_SECONDS_MAX: u32 = 60;
/// Maximum number of concurrent requests on an HTTP/2 connection. Servers accept at least this many
/// (RFC 9113 section 6.5.2), and often not more; additional ones would have to wait.
const STREAMS_MAX: usize = 100;
/// Keepalive interval. A peer that has vanished is detected after two and a half minutes, as with
/// servers written in Go.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 9;
/// Timeout for unacknowledged data. If a machine loses power, the kernel would retransmit for a quarter
/// of an hour. It also limits keepalive probes (tcp(7)), so it is equal to their total time; a busy
/// instance may not read for a while.
const TCP_USER_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_mul(KEEPALIVE_PROBES + 1);
/// Requests that cannot be repeated only use connections that were active this recently. Many servers
/// close idle connections after a few seconds, and the request could be lost.
const FRESH_SECONDS_MAX: u32 = 1;
/// Longest time for which a refusing instance is ejected. It begins with one second and doubles each
/// time.
const EJECTION_SECONDS_MAX: u32 = 16;

/// Destination of a connection, with the settings that it was opened with.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PoolKey {
    address: SocketAddr,
    upstream: Upstream,
    skip_verify: bool,
    server_name: Option<String>,
}

#[derive(Default)]
struct Pool {
    idle: Vec<IdleConnection>,
    /// HTTP/2 connections, each of which serves many requests.
    http2: Vec<Http2Connection>,
}

struct Http2Connection {
    sender: http2::SendRequest<RequestBody>,
    /// Each stream holds a clone, which counts the active ones.
    streams: Rc<()>,
}

impl Http2Connection {
    fn streams(&self) -> usize {
        Rc::strong_count(&self.streams) - 1
    }
}

struct IdleConnection {
    sender: http1::SendRequest<RequestBody>,
    since: u32,
}

/// State of an address, for all kinds of connections to it.
#[derive(Clone, Copy, Default)]
struct EndpointState {
    failures: u32,
    ejected_until: u32,
    active: u32,
}

#[derive(Default)]
pub struct Upstreams {
    pools: RefCell<HashMap<PoolKey, Pool>>,
    endpoints: RefCell<HashMap<SocketAddr, EndpointState>>,
    pub lost: LostNodes,
}

/// Counts a request as active at an instance until it is dropped.
pub struct Lease {
    upstreams: Rc<Upstreams>,
    address: SocketAddr,
    sender: Option<(PoolKey, http1::SendRequest<RequestBody>)>,
    _stream: Option<Rc<()>>,
}

#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error("failed to connect to {address}: {source}")]
    Connect {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("request to {address} failed: {source}")]
    Exchange {
        address: SocketAddr,
        #[source]
        source: hyper::Error,
    },
}

/// A failed request. `unsent` contains it if no byte of it was sent.
pub struct SendFailure {
    pub error: SendError,
    pub unsent: Option<Request<RequestBody>>,
}

impl Upstreams {
    /// Whether the instance is ejected because it recently refused a connection.
    pub fn is_ejected(&self, address: SocketAddr) -> bool {
        self.endpoints.borrow().get(&address).is_some_and(|endpoint| endpoint.ejected_until > now())
    }

    /// Number of this thread's active requests to the address.
    pub fn active(&self, address: SocketAddr) -> u32 {
        self.endpoints.borrow().get(&address).map_or(0, |endpoint| endpoint.active)
    }

    pub async fn send(
        self: &Rc<Self>,
        target: &Target,
        request: Request<RequestBody>,
        can_retry: bool,
    ) -> Result<(Response<Incoming>, Lease), SendFailure> {
        let key = PoolKey::of(target);
        let lease = Lease::take(self, target.address);
        if target.rules.upstream.is_http2() {
            self.send_http2(&key, request, lease).await
        } else {
            self.send_http1(key, request, lease, can_retry).await
        }
    }

    /// Opens a connection for a single client, which the pool does not get.
    pub async fn open_to(self: &Rc<Self>, target: &Target) -> Result<(Box<dyn tls::Io>, Lease), SendError> {
        let lease = Lease::take(self, target.address);
        let opened = self.connect(&PoolKey::of(target), |io| ready(Ok(io))).await?;
        Ok((opened, lease))
    }

    async fn send_http1(
        self: &Rc<Self>,
        key: PoolKey,
        mut request: Request<RequestBody>,
        mut lease: Lease,
        can_retry: bool,
    ) -> Result<(Response<Incoming>, Lease), SendFailure> {
        let idle_max = if can_retry { IDLE_SECONDS_MAX } else { FRESH_SECONDS_MAX };
        while let Some(mut sender) = self.take_idle(&key, idle_max) {
            match sender.try_send_request(request).await {
                Ok(response) => {
                    lease.sender = Some((key, sender));
                    return Ok((response, lease));
                }
                // The connection was closed just now; use the next one, or open another.
                Err(mut failed) => match failed.take_message() {
                    Some(unsent) => request = unsent,
                    None => return Err(SendFailure::exchange(key.address, failed.into_error(), None)),
                },
            }
        }
        let mut sender = match self.connect(&key, http1_over).await {
            Ok(sender) => sender,
            Err(error) => return Err(SendFailure { error, unsent: Some(request) }),
        };
        match sender.try_send_request(request).await {
            Ok(response) => {
                lease.sender = Some((key, sender));
                Ok((response, lease))
            }
            Err(mut failed) => {
                let unsent = failed.take_message();
                Err(SendFailure::exchange(key.address, failed.into_error(), unsent))
            }
        }
    }

    async fn send_http2(
        self: &Rc<Self>,
        key: &PoolKey,
        request: Request<RequestBody>,
        mut lease: Lease,
    ) -> Result<(Response<Incoming>, Lease), SendFailure> {
        let (mut sender, stream) = match self.http2_sender(key) {
            Some(shared) => shared,
            None => match self.connect(key, http2_over).await {
                Ok(sender) => {
                    let shared = Http2Connection { sender: sender.clone(), streams: Rc::default() };
                    let stream = Rc::clone(&shared.streams);
                    self.pools.borrow_mut().entry(key.clone()).or_default().http2.push(shared);
                    (sender, stream)
                }
                Err(error) => return Err(SendFailure { error, unsent: Some(request) }),
            },
        };
        lease._stream = Some(stream);
        match sender.try_send_request(request).await {
            Ok(response) => Ok((response, lease)),
            Err(mut failed) => {
                let unsent = failed.take_message();
                Err(SendFailure::exchange(key.address, failed.into_error(), unsent))
            }
        }
    }

    /// An open HTTP/2 connection with capacity for another request.
    fn http2_sender(&self, key: &PoolKey) -> Option<(http2::SendRequest<RequestBody>, Rc<()>)> {
        let pools = self.pools.borrow();
        let has_capacity = |shared: &&Http2Connection| !shared.sender.is_closed() && shared.streams() < STREAMS_MAX;
        let shared = pools.get(key)?.http2.iter().find(has_capacity)?;
        Some((shared.sender.clone(), Rc::clone(&shared.streams)))
    }

    /// The most recently used idle connection that is still open.
    fn take_idle(&self, key: &PoolKey, seconds_max: u32) -> Option<http1::SendRequest<RequestBody>> {
        let mut pools = self.pools.borrow_mut();
        let idle = &mut pools.get_mut(key)?.idle;
        let now = now();
        for index in (0..idle.len()).rev() {
            if idle[index].sender.is_closed() {
                idle.remove(index);
            } else if now - idle[index].since > seconds_max {
                return None;
            } else if idle[index].sender.is_ready() {
                return Some(idle.remove(index).sender);
            }
        }
        None
    }

    async fn connect<S, F: Future<Output = io::Result<S>>>(
        &self,
        key: &PoolKey,
        over: impl FnOnce(Box<dyn tls::Io>) -> F,
    ) -> Result<S, SendError> {
        let opened = timeout(CONNECT_TIMEOUT, async { over(open(key, &self.lost).await?).await }).await;
        let opened = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        self.record_connect(key.address, opened.is_ok());
        opened.map_err(|source| SendError::Connect { address: key.address, source })
    }

    fn record_connect(&self, address: SocketAddr, connected: bool) {
        let mut endpoints = self.endpoints.borrow_mut();
        let endpoint = endpoints.entry(address).or_default();
        if connected {
            (endpoint.failures, endpoint.ejected_until) = (0, 0);
        } else {
            let seconds = (1 << endpoint.failures.min(4)).min(EJECTION_SECONDS_MAX);
            endpoint.failures += 1;
            endpoint.ejected_until = now() + seconds;
        }
    }

    /// Closes connections that have been idle for long or whose instance is not in the routing table any
    /// more, and removes unused state.
    pub fn prune(&self, is_known: impl Fn(SocketAddr) -> bool) {
        let now = now();
        self.lost.prune();
        self.pools.borrow_mut().retain(|key, pool| {
            pool.idle.retain(|idle| now - idle.since <= IDLE_SECONDS_MAX && !idle.sender.is_closed());
            // Keep one connection without active requests for the next one.
            let mut spare = 0;
            pool.http2.retain(|shared| {
                spare += usize::from(shared.streams() == 0);
                !shared.sender.is_closed() && (shared.streams() > 0 || spare == 1)
            });
            is_known(key.address) && (!pool.idle.is_empty() || !pool.http2.is_empty())
        });
        self.endpoints.borrow_mut().retain(|_, endpoint| endpoint.active > 0 || endpoint.ejected_until > now);
    }
}

impl Lease {
    fn take(upstreams: &Rc<Upstreams>, address: SocketAddr) -> Self {
        upstreams.endpoints.borrow_mut().entry(address).or_default().active += 1;
        Self { upstreams: Rc::clone(upstreams), address, sender: None, _stream: None }
    }

    /// Returns the connection to the pool. Call this when the response has been read completely.
    pub fn release(mut self) {
        let Some((key, sender)) = self.sender.take().filter(|(_, sender)| !sender.is_closed()) else { return };
        let mut pools = self.upstreams.pools.borrow_mut();
        let idle = &mut pools.entry(key).or_default().idle;
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(IdleConnection { sender, since: now() });
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(endpoint) = self.upstreams.endpoints.borrow_mut().get_mut(&self.address) {
            endpoint.active -= 1;
        }
    }
}

impl SendFailure {
    fn exchange(address: SocketAddr, source: hyper::Error, unsent: Option<Request<RequestBody>>) -> Self {
        Self { error: SendError::Exchange { address, source }, unsent }
    }
}

impl PoolKey {
    fn of(target: &Target) -> Self {
        let Rules { upstream, skip_verify, server_name, .. } = &*target.rules;
        Self {
            address: target.address,
            upstream: *upstream,
            skip_verify: *skip_verify,
            server_name: server_name.clone(),
        }
    }
}

async fn open(key: &PoolKey, lost: &LostNodes) -> io::Result<Box<dyn tls::Io>> {
    let stream = lost.connect(key.address).await?;
    stream.socket().set_nodelay(true)?;
    keep_alive(stream.socket())?;
    // On a passthrough connection, the instance may legitimately stop reading for any length of time.
    if key.upstream != Upstream::Tcp {
        sockopt::set_tcp_user_timeout(stream.socket(), TCP_USER_TIMEOUT.as_millis() as u32)?;
    }
    if !key.upstream.has_tls() {
        return Ok(Box::new(stream));
    }
    let protocol: &[u8] = if key.upstream.is_http2() { b"h2" } else { b"http/1.1" };
    tls::connect(stream, key.address, key.server_name.as_deref(), key.skip_verify, protocol).await
}

/// Enables TCP keepalive, so that a vanished peer is detected.
pub fn keep_alive(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_keepcnt(&socket, KEEPALIVE_PROBES)?)
}

async fn http1_over(io: Box<dyn tls::Io>) -> io::Result<http1::SendRequest<RequestBody>> {
    let (sender, connection) = http1::handshake(TokioIo::new(io)).await.map_err(io::Error::other)?;
    tokio::task::spawn_local(connection.with_upgrades());
    Ok(sender)
}

async fn http2_over(io: Box<dyn tls::Io>) -> io::Result<http2::SendRequest<RequestBody>> {
    let mut http = http2::Builder::new(LocalExecutor);
    // gRPC puts the details of errors there.
    http.max_header_list_size(HEAD_BYTES_MAX as u32);
    let (sender, connection) = http.handshake(TokioIo::new(io)).await.map_err(io::Error::other)?;
    tokio::task::spawn_local(connection);
    Ok(sender)
}
