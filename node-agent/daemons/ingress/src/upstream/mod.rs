//! Connections to instances. Each thread has its own pools, so that nothing is shared or locked.
//!
//! ```text
//! Upstreams ── by address ──> Endpoint ── by protocol and TLS settings ──> Pool ── take ──> PooledConnection
//! ```

pub(crate) mod balancer;
mod endpoint;
pub(crate) mod lost_nodes;
mod pooled;
mod tls;

pub use endpoint::Lease;
pub use pooled::{PooledConnection, Receiver};

use crate::clock::now;
use crate::log_failure;
use crate::options::UpstreamLimits;
use crate::transport::{Connection, Socket, Stream, keep_alive};
use crate::upstream::endpoint::{Endpoint, FRESH_SECONDS_MAX};
use crate::upstream::lost_nodes::LostNodes;
use crate::upstream::pooled::{Channel, Http2Connection};
use foldhash::HashMap;
use route_tags::{Target, Upstream};
use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Context;
use tokio::time::timeout;

/// Opens connections to instances, in place of plain TCP and TLS.
pub trait Dialer {
    /// Connects to the target. A layered stream is counted as a connection through the service mesh.
    ///
    /// An error of the kind `PermissionDenied` means that the caller may not reach the service, so no other instance is
    /// tried.
    fn dial<'a>(&'a self, target: &'a Target) -> Dialing<'a>;
}

pub type Dialing<'a> = Pin<Box<dyn Future<Output = io::Result<Stream>> + 'a>>;

/// The connection pools of one worker, or of one caller in the service mesh.
#[derive(Default)]
pub struct Upstreams {
    endpoints: RefCell<HashMap<SocketAddr, Rc<Endpoint>>>,
    pub lost: LostNodes,
    dialer: Option<Box<dyn Dialer>>,
    /// Whether the connections serve a single client connection, which ends when one of them does.
    is_dedicated: bool,
    limits: UpstreamLimits,
}

impl Upstreams {
    /// The pools of a worker of the ingress.
    pub fn with_limits(limits: UpstreamLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Pools that many client connections share.
    pub fn shared(dialer: Box<dyn Dialer>) -> Self {
        Self { dialer: Some(dialer), ..Self::default() }
    }

    /// Pools for one client connection, on the inbound side of the mesh.
    pub fn dedicated(dialer: Box<dyn Dialer>) -> Self {
        Self { is_dedicated: true, ..Self::shared(dialer) }
    }

    /// Whether an instance has closed an idle HTTP/1 connection. If not, the task is woken when one does.
    pub fn has_closed_idle(&self, cx: &mut Context<'_>) -> bool {
        self.endpoints.borrow().values().any(|endpoint| endpoint.has_closed_idle(cx))
    }

    /// Whether the instance is ejected because it recently refused a connection.
    pub fn is_ejected(&self, address: SocketAddr) -> bool {
        self.endpoints.borrow().get(&address).is_some_and(|endpoint| endpoint.is_ejected(now()))
    }

    /// Number of this thread's active requests to the address.
    pub fn active(&self, address: SocketAddr) -> u32 {
        self.endpoints.borrow().get(&address).map_or(0, |endpoint| endpoint.active())
    }

    /// Takes a keep-alive connection with capacity for a request from the pool, if there is one.
    pub fn reuse(&self, target: &Target, is_repeatable: bool) -> Option<PooledConnection> {
        let endpoints = self.endpoints.borrow();
        let endpoint = endpoints.get(&target.address)?;
        let pool = endpoint.pool(&target.rules, self.limits);

        // The longer a connection has been idle, the likelier the instance closes it just as the request is sent. A
        // repeatable request survives that. For a dedicated connection, the caller's side has already weighed the risk.
        let idle_seconds_max = if self.is_dedicated {
            u32::MAX
        } else if is_repeatable {
            self.limits.idle_seconds_max
        } else {
            FRESH_SECONDS_MAX
        };
        let channel = pool.take(idle_seconds_max)?;
        Some(PooledConnection::new(channel, pool, Lease::of(endpoint)))
    }

    /// Opens a new connection for HTTP requests, which the pool gets afterwards.
    pub async fn connect(&self, target: &Target) -> io::Result<PooledConnection> {
        let (stream, lease) = self.open(target).await?;
        let pool = lease.endpoint().pool(&target.rules, self.limits);
        let channel = if target.rules.upstream.is_http2() {
            pool.share(Http2Connection::handshake(stream).await?)?
        } else {
            Channel::Http1(Box::new(Connection::new(stream)))
        };
        Ok(PooledConnection::new(channel, pool, lease))
    }

    /// Opens a connection outside the pool. If that fails, the instance is ejected for a while.
    pub async fn open(&self, target: &Target) -> io::Result<(Stream, Lease)> {
        // The inbound side of the mesh leaves the counting to the caller's.
        let create = || Rc::new(if self.is_dedicated { Endpoint::default() } else { Endpoint::listed(target.address) });
        let lease = Lease::of(self.endpoints.borrow_mut().entry(target.address).or_insert_with(create));
        let limit =
            target.rules.filters.as_ref().and_then(|filters| filters.dial_timeout).unwrap_or(self.limits.dial_timeout);
        let error = match timeout(limit, self.dial(target, lease.endpoint())).await {
            Ok(Ok(stream)) => {
                lease.endpoint().on_connected();
                return Ok((stream, lease));
            }
            Ok(Err(error)) => error,
            Err(_) => io::ErrorKind::TimedOut.into(),
        };
        // A denial by intentions is no failure of the instance, and the mesh records it in its refusal log.
        let is_denied = self.dialer.is_some() && error.kind() == io::ErrorKind::PermissionDenied;
        if !is_denied {
            log_failure!("failed to connect to instance {}: {error}", target.address);
            lease.endpoint().on_connect_failed(now());
        }
        Err(error)
    }

    /// Connects through the embedding process's dialer if there is one, and otherwise with TCP or TLS.
    async fn dial(&self, target: &Target, endpoint: &Endpoint) -> io::Result<Stream> {
        if let Some(dialer) = &self.dialer {
            let stream = dialer.dial(target).await?;
            endpoint.is_via_mesh.set(matches!(stream, Stream::Layered(_)));
            return Ok(stream);
        }
        let rules = &target.rules;
        if !rules.upstream.has_tls() {
            return self.dial_tcp(target.address, rules.upstream, endpoint).await.map(Stream::Tcp);
        }

        // If the name comes from `host=`, a certificate for the instance's address is accepted as well.
        let server_name = tls::server_name(rules);
        let is_name_optional = server_name != rules.server_name.as_deref();
        match self.dial_tls(target, server_name, endpoint).await {
            Err(error) if is_name_optional && tls::is_rejection(&error) => self.dial_tls(target, None, endpoint).await,
            connected => connected,
        }
    }

    async fn dial_tls(&self, target: &Target, server_name: Option<&str>, endpoint: &Endpoint) -> io::Result<Stream> {
        let Target { address, rules, .. } = target;
        let socket = self.dial_tcp(*address, rules.upstream, endpoint).await?;
        let alpn: &[u8] = if rules.upstream.is_http2() { b"h2" } else { b"http/1.1" };
        let stream = Box::pin(tls::connect(socket, *address, server_name, rules.skip_verify, alpn)).await?;
        Ok(Stream::Layered(stream))
    }

    async fn dial_tcp(&self, address: SocketAddr, upstream: Upstream, endpoint: &Endpoint) -> io::Result<Socket> {
        let socket = self.lost.connect(address).await?;
        endpoint.is_via_mesh.set(is_redirected(socket.stream(), address)?);
        socket.stream().set_nodelay(true)?;
        keep_alive(socket.stream())?;
        // On a passthrough connection, the instance may legitimately stop reading for any length of time.
        if upstream != Upstream::Tcp {
            socket.limit_unacknowledged_time()?;
        }
        Ok(socket)
    }

    /// Closes all pooled connections, each after its current requests.
    pub fn retire_connections(&self) {
        for endpoint in self.endpoints.borrow().values() {
            endpoint.retire_connections();
        }
    }

    /// Closes connections that have been idle for long or whose instance is not in the routing table any more, and
    /// removes unused state.
    pub fn prune(&self, is_known: impl Fn(SocketAddr) -> bool) {
        self.lost.prune();
        self.endpoints.borrow_mut().retain(|address, endpoint| {
            endpoint.prune(is_known(*address), now());
            endpoint.is_in_use(now())
        });
    }
}

/// Whether the kernel has redirected a connection to the mesh proxy. The socket reports the addresses that it would have
/// without that, so only its MTU shows that it leads to loopback. That says nothing for an address of this node.
fn is_redirected(socket: &tokio::net::TcpStream, address: SocketAddr) -> io::Result<bool> {
    /// Above the MTU of jumbo frames, and below that of loopback.
    const LOOPBACK_MTU_MIN: u32 = 16_384;
    let ip = address.ip().to_canonical();
    let mtu = if ip.is_ipv4() { rustix::net::sockopt::ip_mtu(socket) } else { rustix::net::sockopt::ipv6_mtu(socket) };
    // A connection that has been reset has no MTU. Its first use reports that.
    let is_on_loopback = mtu.is_ok_and(|mtu| mtu >= LOOPBACK_MTU_MIN);
    Ok(is_on_loopback && !ip.is_loopback() && socket.local_addr()?.ip().to_canonical() != ip)
}
