//! What a thread knows about one instance's address: its keep-alive connections, its load, and whether it is ejected.

use crate::clock::now;
use crate::open_requests::Gauge;
use crate::options::UpstreamLimits;
use crate::transport::Connection;
use crate::upstream::pooled::{Channel, Http2Connection};
use crate::upstream::tls;
use route_tags::{Rules, Upstream};
use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Waker};
use tokio::task::coop::unconstrained;

/// Requests that cannot be repeated only use connections that were active this recently. Many servers close idle
/// connections after a few seconds, and the request could be lost.
pub(super) const FRESH_SECONDS_MAX: u32 = 1;
/// The longest ejection of an instance that refuses connections. An ejection lasts one second at first, and doubles
/// with each further failure.
const EJECTION_SECONDS_MAX: u32 = 16;

#[derive(Default)]
pub struct Endpoint {
    /// The number of connects that have failed in a row.
    failures: Cell<u32>,
    ejected_until: Cell<u32>,
    /// The number of [`Lease`]s.
    active: Gauge,
    /// Whether the latest connection goes through the service mesh.
    pub(super) is_via_mesh: Cell<bool>,
    /// There is nearly always one pool. Routes that reach the same address with different settings have one each.
    pools: RefCell<Vec<Rc<Pool>>>,
}

/// Counts a request as active at an instance until it is dropped.
pub struct Lease(Rc<Endpoint>);

/// The connections that were opened with the same settings.
pub struct Pool {
    upstream: Upstream,
    skip_verify: bool,
    server_name: Option<String>,
    /// Whether the certificate may be for the address instead of the name.
    accepts_address: bool,
    /// The idle HTTP/1 connections, each with the second of its last use. The most recently used one is last.
    idle: RefCell<Vec<(Box<Connection>, u32)>>,
    /// The HTTP/2 connections, which stay here while requests use them.
    http2: RefCell<Vec<Http2Connection>>,
    /// Whether the pool takes no connections back, so that they close after their current requests.
    is_retired: Cell<bool>,
    limits: UpstreamLimits,
}

impl Endpoint {
    /// One whose active requests the autoscaler hears of.
    pub fn listed(address: SocketAddr) -> Self {
        Self { active: Gauge::listed(address), ..Self::default() }
    }

    pub fn is_ejected(&self, now: u32) -> bool {
        self.ejected_until.get() > now
    }

    pub fn active(&self) -> u32 {
        self.active.get()
    }

    /// Ends any ejection.
    pub fn on_connected(&self) {
        self.ejected_until.set(0);
        self.failures.set(0);
    }

    /// Ejects the instance, for longer with each failure in a row.
    pub fn on_connect_failed(&self, now: u32) {
        let failures = self.failures.get();
        let seconds = EJECTION_SECONDS_MAX.min(1 << failures.min(4));
        self.ejected_until.set(now + seconds);
        self.failures.set(failures.saturating_add(1));
    }

    /// The pool for connections with these rules, which is created on first use.
    pub fn pool(&self, rules: &Rules, limits: UpstreamLimits) -> Rc<Pool> {
        let mut pools = self.pools.borrow_mut();
        if let Some(pool) = pools.iter().find(|pool| pool.matches(rules)) {
            return Rc::clone(pool);
        }
        let pool = Rc::new(Pool::new(rules, limits));
        pools.push(Rc::clone(&pool));
        pool
    }

    /// Closes the connections that have been idle for too long, or all of them if no route has this address any more.
    pub fn prune(&self, has_route: bool, now: u32) {
        self.pools.borrow_mut().retain(|pool| {
            if !has_route {
                return false;
            }
            pool.prune(now);
            // An active request is going to return its connection to the pool.
            !pool.is_empty() || self.active() > 0
        });
    }

    /// Closes the idle connections now, and the others after their current requests.
    pub fn retire_connections(&self) {
        for pool in self.pools.take() {
            pool.is_retired.set(true);
            pool.idle.take();
            pool.http2.take();
        }
    }

    /// Whether the instance has closed an idle HTTP/1 connection. If not, the task is woken when it does.
    pub fn has_closed_idle(&self, cx: &mut Context<'_>) -> bool {
        for pool in self.pools.borrow().iter() {
            for (connection, _) in pool.idle.borrow_mut().iter_mut() {
                if connection.reader().poll_fill(cx).is_ready() {
                    return true;
                }
            }
        }
        false
    }

    pub fn is_in_use(&self, now: u32) -> bool {
        self.active() > 0 || self.is_ejected(now) || !self.pools.borrow().is_empty()
    }
}

impl Lease {
    pub(super) fn of(endpoint: &Rc<Endpoint>) -> Self {
        endpoint.active.set(endpoint.active() + 1);
        Self(Rc::clone(endpoint))
    }

    /// Whether the instance is reached through the service mesh.
    #[inline]
    pub fn is_via_mesh(&self) -> bool {
        self.0.is_via_mesh.get()
    }

    pub(super) fn endpoint(&self) -> &Endpoint {
        &self.0
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.active.set(self.0.active() - 1);
    }
}

impl Pool {
    fn new(rules: &Rules, limits: UpstreamLimits) -> Self {
        Self {
            upstream: rules.upstream,
            skip_verify: rules.skip_verify,
            server_name: tls::server_name(rules).map(str::to_owned),
            accepts_address: rules.server_name.is_none(),
            idle: RefCell::default(),
            http2: RefCell::default(),
            is_retired: Cell::new(false),
            limits,
        }
    }

    /// A route must not get a connection that speaks another protocol, or that was verified less strictly than it asks.
    fn matches(&self, rules: &Rules) -> bool {
        self.upstream == rules.upstream
            && self.skip_verify == rules.skip_verify
            && self.server_name.as_deref() == tls::server_name(rules)
            && self.accepts_address == rules.server_name.is_none()
    }

    fn is_empty(&self) -> bool {
        self.idle.borrow().is_empty() && self.http2.borrow().is_empty()
    }

    /// Takes an HTTP/2 connection with capacity for another request, or the most recently used HTTP/1 connection that
    /// is still open and has been idle for at most `seconds_max`.
    pub fn take(&self, seconds_max: u32) -> Option<Channel> {
        if self.upstream.is_http2() {
            return self.http2.borrow().iter().find_map(Http2Connection::channel);
        }
        let mut idle = self.idle.borrow_mut();
        loop {
            // If the newest connection is too old, so are all others. Those that the instance has closed are dropped.
            let (mut connection, _) = idle.pop_if(|(_, since)| now() - *since <= seconds_max)?;
            if is_silent(&mut connection) {
                return Some(Channel::Http1(connection));
            }
        }
    }

    /// Takes back a connection whose response has been read. A full pool closes its oldest connection.
    pub fn put(&self, connection: Box<Connection>) {
        if self.is_retired.get() {
            return;
        }
        let mut idle = self.idle.borrow_mut();
        if idle.len() >= self.limits.idle_connections_max {
            idle.remove(0);
        }
        idle.push((connection, now()));
    }

    /// Offers a new HTTP/2 connection to other requests, and returns it for the first one.
    pub fn share(&self, connection: Http2Connection) -> io::Result<Channel> {
        let channel = connection.channel().ok_or(io::ErrorKind::ConnectionAborted)?;
        self.http2.borrow_mut().push(connection);
        Ok(channel)
    }

    /// Drops the connections that are closed, or that have been idle for too long.
    fn prune(&self, now: u32) {
        let mut idle = self.idle.borrow_mut();
        idle.retain_mut(|(connection, since)| now - *since <= self.limits.idle_seconds_max && is_silent(connection));

        // Of the HTTP/2 connections without active requests, only the first is kept for the next request.
        let mut unused_count = 0;
        self.http2.borrow_mut().retain(|connection| {
            let is_unused = connection.streams() == 0;
            if is_unused {
                unused_count += 1;
            }
            !connection.is_closed() && (!is_unused || unused_count == 1)
        });
    }
}

/// Whether the instance has neither closed an idle connection nor sent anything on it. The runtime knows that without a
/// system call.
fn is_silent(connection: &mut Connection) -> bool {
    let mut reader = connection.reader();
    // Bypass tokio's cooperative budget: once a task has used that up, every read is pending, even on a closed socket.
    pin!(unconstrained(reader.fill())).poll(&mut Context::from_waker(Waker::noop())).is_pending()
}
