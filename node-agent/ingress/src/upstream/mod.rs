//! Connections to instances. Each thread has its own pool, so that nothing is shared or locked.

pub(crate) mod balancer;
mod endpoint;
mod link;
pub(crate) mod lost_nodes;
mod tls;

pub use endpoint::Lease;
pub use link::{Link, Receiver};

use crate::clock::now;
use crate::transport::{Connection, Socket, Stream, keep_alive};
use crate::upstream::endpoint::{Endpoint, FRESH_SECONDS_MAX, IDLE_SECONDS_MAX};
use crate::upstream::link::{Channel, Http2Connection};
use crate::upstream::lost_nodes::LostNodes;
use foldhash::HashMap;
use route_tags::{Target, Upstream};
use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Context;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for connecting. In the same cluster it takes less than a millisecond, or a second if a packet is lost.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens connections to instances, in place of plain TCP and TLS.
pub trait Dialer {
    /// An error of the kind `PermissionDenied` says that the caller may not reach the service, which no other instance
    /// would change. A layered stream counts as one through the service mesh.
    fn dial<'a>(&'a self, target: &'a Target) -> Dialing<'a>;
}

pub type Dialing<'a> = Pin<Box<dyn Future<Output = io::Result<Stream>> + 'a>>;

#[derive(Default)]
pub struct Upstreams {
    endpoints: RefCell<HashMap<SocketAddr, Rc<Endpoint>>>,
    pub lost: LostNodes,
    dialer: Option<Box<dyn Dialer>>,
    /// Whether they serve one client's connection, which ends when one of them does.
    is_dedicated: bool,
}

impl Upstreams {
    pub fn shared(dialer: Box<dyn Dialer>) -> Self {
        Self { dialer: Some(dialer), ..Self::default() }
    }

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

    /// An open connection with capacity for a request.
    pub fn reuse(&self, target: &Target, can_repeat: bool) -> Option<Link> {
        let endpoints = self.endpoints.borrow();
        let endpoint = endpoints.get(&target.address)?;
        let pool = endpoint.pool(&target.rules);
        let seconds_max = match (self.is_dedicated, can_repeat) {
            (true, _) => u32::MAX,
            (false, true) => IDLE_SECONDS_MAX,
            (false, false) => FRESH_SECONDS_MAX,
        };
        Some(Link::new(pool.take(seconds_max)?, pool, Lease::of(endpoint)))
    }

    /// Opens a connection for requests.
    pub async fn connect(&self, target: &Target) -> io::Result<Link> {
        let (stream, lease) = self.open(target).await?;
        let pool = lease.endpoint().pool(&target.rules);
        let channel = if target.rules.upstream.is_http2() {
            pool.share(Http2Connection::handshake(stream).await?)?
        } else {
            Channel::Http1(Box::new(Connection::new(stream)))
        };
        Ok(Link::new(channel, pool, lease))
    }

    /// Opens a connection that the pool does not get.
    pub async fn open(&self, target: &Target) -> io::Result<(Stream, Lease)> {
        let lease = Lease::of(self.endpoints.borrow_mut().entry(target.address).or_default());
        let limit = target.rules.filters.as_ref().and_then(|filters| filters.dial_timeout).unwrap_or(CONNECT_TIMEOUT);
        let opened = timeout(limit, self.dial(target, lease.endpoint()))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        lease.endpoint().record_connect(opened.is_ok(), now());
        Ok((opened?, lease))
    }

    async fn dial(&self, target: &Target, endpoint: &Endpoint) -> io::Result<Stream> {
        if let Some(dialer) = &self.dialer {
            let stream = dialer.dial(target).await?;
            endpoint.is_steered.set(matches!(stream, Stream::Layered(_)));
            return Ok(stream);
        }
        let Target { address, rules, .. } = target;
        if !rules.upstream.has_tls() {
            return self.dial_tcp(*address, rules.upstream, endpoint).await.map(Stream::Tcp);
        }
        let protocol: &[u8] = if rules.upstream.is_http2() { b"h2" } else { b"http/1.1" };
        let dial = async |name| {
            let socket = self.dial_tcp(*address, rules.upstream, endpoint).await?;
            Box::pin(tls::connect(socket, *address, name, rules.skip_verify, protocol)).await.map(Stream::Layered)
        };
        match dial(tls::server_name(rules)).await {
            // With `host=`, a certificate for the instance's address will do as well.
            Err(error) if tls::server_name(rules) != rules.server_name.as_deref() && tls::is_refusal(&error) => {
                dial(None).await
            }
            dialed => dialed,
        }
    }

    async fn dial_tcp(&self, address: SocketAddr, upstream: Upstream, endpoint: &Endpoint) -> io::Result<Socket> {
        let socket = self.lost.connect(address).await?;
        // The kernel steers a connection by leading it to the mesh process on the loopback interface.
        let is_local = socket.stream().local_addr()?.ip().to_canonical().is_loopback();
        endpoint.is_steered.set(is_local && !address.ip().to_canonical().is_loopback());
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
        self.endpoints.borrow().values().for_each(|endpoint| endpoint.retire_connections());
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
