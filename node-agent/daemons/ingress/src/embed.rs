//! The HTTP engine for another process. That process accepts connections, and supplies a [`Router`] for each and a
//! [`Dialer`] for each pool. The engine reads and forwards requests, balances, retries, ejects and counts.
//!
//! ```text
//! Engines (one in the process) ── start ──> Engine (one in each thread) ── serve(stream, Router, Pool of a Dialer)
//! ```

pub use crate::auth::remove_with_aliases;
pub use crate::http::plan::{EditHeaders, Policy, Retry};
pub use crate::http::session::{Decision, Rejection, Router};
pub use crate::transport::{Io, Stream};
pub use crate::upstream::{Dialer, Dialing};

use crate::downstream::http1;
use crate::filters::SharedFilters;
use crate::http::forwarded::{Peer, Trust};
use crate::http::session::{Role, Session};
use crate::options::Options;
use crate::telemetry::stats::{Stats, StatsByRoute};
use crate::telemetry::traffic::TrafficEntry;
use crate::transport::Connection;
use crate::upstream::Upstreams;
use crate::worker::{Worker, keep_time};
use parking_lot::Mutex;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_local;

/// This is longer than programs keep their idle connections, so that no request arrives on one that is being closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
const GATEWAY_PROXIES: [&str; 6] =
    ["127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "::1/128", "fc00::/7"];

/// What the engines of a process share: retry budgets, ejected instances and counts.
pub struct Engines {
    options: Arc<Options>,
    filters: Arc<SharedFilters>,
    stats: Mutex<Vec<Stats>>,
}

/// The engine of one thread.
pub struct Engine {
    worker: Rc<Worker>,
    pools: RefCell<Vec<Weak<Upstreams>>>,
}

/// Connections to instances for one caller. They close when the last clone is dropped.
#[derive(Clone)]
pub struct Pool {
    caller: Arc<str>,
    upstreams: Rc<Upstreams>,
}

/// A client's connection.
pub struct Accepted {
    pub stream: Stream,
    pub peer: SocketAddr,
    pub router: Box<dyn Router>,
}

/// The requests of a caller to an instance.
#[derive(Clone, Debug, PartialEq)]
pub struct Requests {
    pub caller: String,
    pub service: String,
    /// `None` if no instance was tried.
    pub instance: Option<SocketAddr>,
    /// Whether the requests went over a layered stream, such as a tunnel. `None` if they got no connection.
    pub is_layered: Option<bool>,
    pub stats: traffic::Stats,
}

impl Default for Engines {
    fn default() -> Self {
        // An ingress gateway has no setting that could name its load balancer.
        let trusted = GATEWAY_PROXIES.map(|range| range.parse().expect("a constant range")).into();
        let options = Options { idle_timeout: Some(IDLE_TIMEOUT), trusted, ..Options::default() };
        let filters = SharedFilters::new(&options).expect("the default options name no file and no pattern");
        Self { options: Arc::new(options), filters: Arc::new(filters), stats: Mutex::default() }
    }
}

impl Engines {
    /// Starts an engine on the current thread, which must run a local runtime.
    pub fn start(&self) -> Rc<Engine> {
        let stats = Stats::default();
        self.stats.lock().push(stats.clone());
        let worker = Worker::new(Arc::clone(&self.options), Arc::clone(&self.filters), stats);
        let engine = Rc::new(Engine { worker: Rc::new(worker), pools: RefCell::default() });
        let maintained = Rc::clone(&engine);
        spawn_local(keep_time(move || maintained.prune_pools(|_| true)));
        engine
    }

    /// How often each of the ingress's events has occurred, by the names of route and event.
    pub fn events(&self) -> impl Iterator<Item = (String, BTreeMap<String, u64>)> {
        let mut routes = StatsByRoute::new();
        for stats in self.stats.lock().iter() {
            stats.add_to(&mut routes);
        }
        let events = routes.into_iter().map(|(route, stats)| (route, stats.events));
        events.filter(|(route, events)| !route.is_empty() && !events.is_empty())
    }

    /// Takes what has been counted since the last call.
    pub fn take_requests(&self) -> Vec<Requests> {
        let entries: Vec<_> = self.stats.lock().iter().flat_map(Stats::take_traffic).collect();
        let mut requests = Vec::new();
        for entry in entries {
            // Requests that a router has rejected have no service, and are left out.
            if entry.route.is_empty() || entry.service.is_empty() {
                continue;
            }
            let is_layered = had_connection(&entry).then_some(entry.is_via_mesh);
            let TrafficEntry { route: caller, service, instance, stats, .. } = entry;
            requests.push(Requests { caller, service, instance, is_layered, stats });
        }
        requests
    }
}

impl Engine {
    /// A pool whose requests are counted for `caller`.
    pub fn pool(&self, caller: &str, dialer: Box<dyn Dialer>) -> Pool {
        let upstreams = Rc::new(Upstreams::shared(dialer));
        self.pools.borrow_mut().push(Rc::downgrade(&upstreams));
        Pool { caller: caller.into(), upstreams }
    }

    /// Serves the caller's side of the mesh: a program of the cluster, whose requests get no forwarding headers.
    pub async fn serve_client(&self, accepted: Accepted, pool: Pool) {
        self.serve(accepted, Role::Outbound(pool.caller), pool.upstreams).await;
    }

    /// Serves a client from outside. Its requests get the ingress's forwarding headers; a layered stream counts as TLS.
    pub async fn serve_gateway(&self, accepted: Accepted, pool: Pool) {
        self.serve(accepted, Role::Gateway(pool.caller), pool.upstreams).await;
    }

    /// Serves the instance's side of the mesh, with connections to the instance that no other client shares.
    ///
    /// The client's connection ends when the instance closes its own or fails. Nothing is retried or counted, so the
    /// routes must have empty names.
    pub async fn serve_instance(&self, accepted: Accepted, dialer: Box<dyn Dialer>) {
        self.serve(accepted, Role::Inbound, Rc::new(Upstreams::dedicated(dialer))).await;
    }

    /// From now on, connections close between two requests.
    pub fn drain(&self) {
        self.worker.begin_shutdown();
    }

    /// Closes the connections of all pools, each after its current requests.
    pub fn retire_connections(&self) {
        for pool in self.pools.borrow().iter().filter_map(Weak::upgrade) {
            pool.retire_connections();
        }
    }

    /// Frees the state of routes and instances that are gone, and closes idle connections to those.
    pub fn retain(&self, has_route: impl Fn(&str) -> bool, has_address: impl Fn(SocketAddr) -> bool) {
        self.prune_pools(&has_address);
        self.worker.stats.retain(&has_route);
        self.worker.filters.maintain(has_route, has_address);
    }

    async fn serve(&self, Accepted { stream, peer, router }: Accepted, role: Role, upstreams: Rc<Upstreams>) {
        let has_tls = matches!(stream, Stream::Layered(_));
        let mut peer = Peer::new(peer, Trust::of(&self.worker.options, peer.ip()), has_tls);
        peer.session = Some(Box::new(Session { role, router, upstreams }));
        http1::serve(Rc::clone(&self.worker), peer, Connection::new(stream), None).await;
    }

    /// Prunes the pools that are still in use, and forgets those that were dropped.
    fn prune_pools(&self, has_address: impl Fn(SocketAddr) -> bool) {
        self.pools.borrow_mut().retain(|pool| {
            let Some(pool) = pool.upgrade() else { return false };
            pool.prune(&has_address);
            true
        });
    }
}

/// Whether the entry counts anything but failed attempts, so that it is known how its instance is reached.
fn had_connection(entry: &TrafficEntry) -> bool {
    let traffic::Counters { requests, unavailable, timeouts, connections_failed, .. } = entry.stats.counters;
    entry.instance.is_some() && (requests > unavailable + timeouts || requests + connections_failed == 0)
}
