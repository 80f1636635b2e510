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
use crate::upstream::endpoint::Endpoint;
use crate::upstream::link::{Channel, Http2Connection};
use crate::upstream::lost_nodes::LostNodes;
use foldhash::HashMap;
use route_tags::{Target, Upstream};
use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for connecting. In the same cluster it takes less than a millisecond, or a second if a packet is lost.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Upstreams {
    endpoints: RefCell<HashMap<SocketAddr, Rc<Endpoint>>>,
    pub lost: LostNodes,
}

impl Upstreams {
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
        Some(Link::new(pool.take(can_repeat)?, pool, Lease::of(endpoint)))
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
        let opened = timeout(limit, self.dial(target)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        lease.endpoint().record_connect(opened.is_ok(), now());
        Ok((opened?, lease))
    }

    async fn dial(&self, Target { address, rules, .. }: &Target) -> io::Result<Stream> {
        if !rules.upstream.has_tls() {
            return self.dial_tcp(*address, rules.upstream).await.map(Stream::Tcp);
        }
        let protocol: &[u8] = if rules.upstream.is_http2() { b"h2" } else { b"http/1.1" };
        let dial = async |name| {
            let socket = self.dial_tcp(*address, rules.upstream).await?;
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

    async fn dial_tcp(&self, address: SocketAddr, upstream: Upstream) -> io::Result<Socket> {
        let socket = self.lost.connect(address).await?;
        socket.stream().set_nodelay(true)?;
        keep_alive(socket.stream())?;
        // On a passthrough connection, the instance may legitimately stop reading for any length of time.
        if upstream != Upstream::Tcp {
            socket.limit_unacknowledged_time()?;
        }
        Ok(socket)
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
