//! What a thread knows about one instance's address: its idle connections, its load, and whether it refuses.

use crate::clock::now;
use crate::transport::Connection;
use crate::upstream::link::{Channel, Http2Connection};
use crate::upstream::tls;
use route_tags::{Rules, Upstream};
use std::cell::{Cell, RefCell};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Waker};
use tokio::task::coop::unconstrained;

/// Maximum number of idle connections per instance and thread.
const IDLE_CONNECTIONS_MAX: usize = 256;
pub(super) const IDLE_SECONDS_MAX: u32 = 60;
/// Requests that cannot be repeated only use connections that were active this recently. Many servers close idle
/// connections after a few seconds, and the request could be lost.
pub(super) const FRESH_SECONDS_MAX: u32 = 1;
/// Longest time for which a refusing instance is ejected. It begins with one second and doubles each time.
const EJECTION_SECONDS_MAX: u32 = 16;

#[derive(Default)]
pub struct Endpoint {
    failures: Cell<u32>,
    ejected_until: Cell<u32>,
    active: Cell<u32>,
    /// Whether the latest connection goes through the service mesh.
    pub(super) is_steered: Cell<bool>,
    /// Nearly always one.
    pools: RefCell<Vec<Rc<Pool>>>,
}

/// Counts a request as active at an instance until it is dropped.
pub struct Lease(Rc<Endpoint>);

/// The connections that were opened with the same settings.
pub struct Pool {
    upstream: Upstream,
    skip_verify: bool,
    server_name: Option<String>,
    /// The certificate may be for the address instead of the name.
    accepts_address: bool,
    /// With the time of their last use; the most recent one is last.
    idle: RefCell<Vec<(Box<Connection>, u32)>>,
    http2: RefCell<Vec<Http2Connection>>,
    /// Its connections close after their current requests.
    is_retired: Cell<bool>,
}

impl Endpoint {
    pub fn is_ejected(&self, now: u32) -> bool {
        self.ejected_until.get() > now
    }

    pub fn active(&self) -> u32 {
        self.active.get()
    }

    pub fn record_connect(&self, connected: bool, now: u32) {
        let failures = self.failures.get();
        self.ejected_until.set(if connected { 0 } else { now + (1 << failures.min(4)).min(EJECTION_SECONDS_MAX) });
        self.failures.set(if connected { 0 } else { failures.saturating_add(1) });
    }

    pub fn pool(&self, rules: &Rules) -> Rc<Pool> {
        let (upstream, skip_verify, server_name) = (rules.upstream, rules.skip_verify, tls::server_name(rules));
        let accepts_address = rules.server_name.is_none();
        let mut pools = self.pools.borrow_mut();
        let fits = |pool: &&Rc<Pool>| {
            (pool.upstream, pool.skip_verify, pool.server_name.as_deref(), pool.accepts_address)
                == (upstream, skip_verify, server_name, accepts_address)
        };
        if let Some(pool) = pools.iter().find(fits) {
            return Rc::clone(pool);
        }
        let (idle, http2) = Default::default();
        let pool = Rc::new(Pool {
            upstream,
            skip_verify,
            server_name: server_name.map(str::to_owned),
            accepts_address,
            idle,
            http2,
            is_retired: Cell::new(false),
        });
        pools.push(Rc::clone(&pool));
        pool
    }

    pub fn prune(&self, is_known: bool, now: u32) {
        self.pools.borrow_mut().retain(|pool| is_known && (pool.prune(now) || self.active() > 0));
    }

    pub fn retire_connections(&self) {
        for pool in self.pools.take() {
            pool.is_retired.set(true);
            pool.idle.take();
            pool.http2.take();
        }
    }

    /// Whether the instance has closed an idle HTTP/1 connection. If not, the task is woken when it does.
    pub fn has_closed_idle(&self, cx: &mut Context<'_>) -> bool {
        let mut has_closed = |pool: &Rc<Pool>| {
            pool.idle.borrow_mut().iter_mut().any(|(connection, _)| connection.reader().poll_fill(cx).is_ready())
        };
        self.pools.borrow().iter().any(&mut has_closed)
    }

    pub fn is_in_use(&self, now: u32) -> bool {
        self.active() > 0 || self.is_ejected(now) || !self.pools.borrow().is_empty()
    }
}

impl Lease {
    pub(super) fn of(endpoint: &Rc<Endpoint>) -> Self {
        endpoint.active.update(|active| active + 1);
        Self(Rc::clone(endpoint))
    }

    /// Whether the instance is reached through the service mesh.
    #[inline]
    pub fn is_steered(&self) -> bool {
        self.0.is_steered.get()
    }

    pub(super) fn endpoint(&self) -> &Endpoint {
        &self.0
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.active.update(|active| active - 1);
    }
}

impl Pool {
    /// An HTTP/2 connection with capacity for another request, or the most recently used idle one that is still open and
    /// has been idle for at most `seconds_max`.
    pub fn take(&self, seconds_max: u32) -> Option<Channel> {
        if self.upstream.is_http2() {
            return self.http2.borrow().iter().find_map(Http2Connection::channel);
        }
        let mut idle = self.idle.borrow_mut();
        loop {
            let (mut connection, _) = idle.pop_if(|(_, since)| now() - *since <= seconds_max)?;
            if is_silent(&mut connection) {
                return Some(Channel::Http1(connection));
            }
        }
    }

    /// Keeps a connection whose response has been read.
    pub fn put(&self, connection: Box<Connection>) {
        if self.is_retired.get() {
            return;
        }
        let mut idle = self.idle.borrow_mut();
        if idle.len() == IDLE_CONNECTIONS_MAX {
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

    /// Returns whether any connection is left.
    fn prune(&self, now: u32) -> bool {
        let (mut idle, mut http2) = (self.idle.borrow_mut(), self.http2.borrow_mut());
        idle.retain_mut(|(connection, since)| now - *since <= IDLE_SECONDS_MAX && is_silent(connection));
        // One connection without active requests is kept for the next one.
        let mut spare = 0;
        http2.retain(|connection| {
            spare += usize::from(connection.streams() == 0);
            !connection.is_closed() && (connection.streams() > 0 || spare == 1)
        });
        !idle.is_empty() || !http2.is_empty()
    }
}

/// Whether the instance has neither closed an idle connection nor sent anything on it. The runtime knows that without a
/// system call.
fn is_silent(connection: &mut Connection) -> bool {
    let mut reader = connection.reader();
    // Once the task has used up its turn, any read would be pending.
    pin!(unconstrained(reader.fill())).poll(&mut Context::from_waker(Waker::noop())).is_pending()
}
