//! A worker thread of the proxy, with its own listeners, clients, copy of the routing table and connections to
//! instances. Unless a route's filters need it, handling a request involves no state that is shared with other threads.

use crate::clock;
use crate::daemon::pages::Pages;
use crate::downstream::accept::accept;
use crate::filters::{Filters, SharedFilters};
use crate::http::exchange::Messages;
use crate::options::Options;
use crate::pacing;
use crate::random::Random;
use crate::telemetry::access_log::AccessLog;
use crate::telemetry::record::{Edge, Record};
use crate::telemetry::spans::span;
use crate::telemetry::stats::Stats;
use crate::telemetry::trace_context::SpanContext;
use crate::transport::keep_alive;
use crate::upstream::Upstreams;
use crate::upstream::balancer::Balancer;
use http_codec::Headers;
use ipnet::IpNet;
use otlp::{Exporter, Span};
use route_tags::{RouteNode, Table};
use rustls::ServerConfig;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{MissedTickBehavior, interval, timeout};

/// Maximum size of a request's head. Larger requests are refused with status 431.
pub const HEAD_BYTES_MAX: usize = 64 << 10;
const MAINTENANCE_SECONDS: u32 = 5;
/// How long a worker that shuts down waits for idle clients. Clients that send another request get `Connection: close`.
const SHUTDOWN_GRACE_SECONDS: u32 = 10;
/// After a change of the mesh policy, the pools are emptied repeatedly, at pauses that double through this range.
const MESH_POLICY_PAUSES: Range<Duration> = Duration::from_millis(250)..Duration::from_secs(20);
const SPARE_MESSAGES_MAX: usize = 1024;

/// The state that all connections of one thread share.
pub struct Worker {
    pub options: Arc<Options>,
    pub table: RefCell<Table>,
    /// Tells the requests that wait for an instance of a new `table`, or of the shutdown.
    pub table_changed: Notify,
    pub pages: watch::Receiver<Arc<Pages>>,
    pub upstreams: Upstreams,
    pub filters: Filters,
    pub stats: Stats,
    log: Option<AccessLog>,
    exporter: RefCell<Option<Exporter<Span>>>,
    /// Name under which requests without a route are counted.
    pub no_route: Arc<str>,
    pub connection_permits: Arc<Semaphore>,
    /// Limits passthrough connections. They have no idle timeout, so the remaining capacity is reserved for HTTP.
    pub passthrough_permits: Semaphore,
    pub random: Random,
    #[expect(clippy::vec_box, reason = "tasks hold a pointer, so that they stay small")]
    spare_messages: RefCell<Vec<Box<Messages>>>,
    shutdown_since: Cell<Option<u32>>,
}

/// Everything that a worker needs, including channels for later changes.
pub struct WorkerConfig {
    pub options: Arc<Options>,
    pub listeners: Vec<Listener>,
    pub table: watch::Receiver<Table>,
    pub pages: watch::Receiver<Arc<Pages>>,
    pub lost_nodes: watch::Receiver<BTreeSet<IpNet>>,
    /// See [`NodeState::mesh_policy`](crate::NodeState::mesh_policy).
    pub mesh_policy: watch::Receiver<u64>,
    pub shutdown: watch::Receiver<bool>,
    pub exporter: watch::Receiver<Option<Exporter<Span>>>,
    pub stats: Stats,
    pub filters: Arc<SharedFilters>,
}

pub struct Listener {
    pub socket: std::net::TcpListener,
    pub protocol: Protocol,
}

/// The protocol of a listener.
#[derive(Clone)]
pub enum Protocol {
    Http,
    /// HTTP on connections that do not last long, because the kernel may be able to serve their successors.
    Slot,
    /// TLS, which is terminated here if there are certificates, unless the server name has a passthrough route.
    Tls(Option<Arc<ServerConfig>>),
    /// Any protocol: connections to this port are passed through.
    Passthrough(u16),
}

/// Runs the worker. Returns after shutdown, when the last connection has closed.
pub fn run(config: WorkerConfig) -> io::Result<()> {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().on_thread_park(pacing::before_wait).on_thread_unpark(pacing::after_wait);
    builder.build_local(LocalOptions::default())?.block_on(async {
        daemon::answer_pings();
        serve(config).await
    })
}

/// Like [`run`], on the caller's local runtime.
pub async fn serve(mut config: WorkerConfig) -> io::Result<()> {
    let worker = Worker::start(&config)?;

    let mut acceptors = JoinSet::new();
    for Listener { socket, protocol } in config.listeners {
        // Accepted connections inherit these options.
        keep_alive(&socket)?;
        rustix::net::sockopt::set_tcp_nodelay(&socket, true)?;
        // A request that arrives in one piece is acknowledged by its response, which saves a packet.
        let begins_with_request = matches!(protocol, Protocol::Http) && worker.options.proxy_protocol_peers.is_empty();
        rustix::net::sockopt::set_tcp_quickack(&socket, !begins_with_request)?;
        acceptors.spawn_local(accept(Rc::clone(&worker), TcpListener::from_std(socket)?, protocol));
    }

    // Serve until shutdown, which a closed channel also means.
    let _ = config.shutdown.wait_for(|shutdown| *shutdown).await;

    // Stop accepting, and wait for the open connections: each holds a permit until it ends.
    worker.begin_shutdown();
    acceptors.shutdown().await;
    let _ = worker.connection_permits.acquire_many(connections_max(&worker.options)).await;
    worker.flush_access_log();
    Ok(())
}

/// One thread's share of the connection limit.
fn connections_max(options: &Options) -> u32 {
    options.connections_max.div_ceil(options.threads())
}

/// Copies each new routing table, set of lost nodes and span exporter into the worker.
async fn watch_routes(
    worker: Rc<Worker>,
    mut tables: watch::Receiver<Table>,
    mut lost: watch::Receiver<BTreeSet<IpNet>>,
    mut exporter: watch::Receiver<Option<Exporter<Span>>>,
) {
    loop {
        *worker.exporter.borrow_mut() = exporter.borrow_and_update().clone();
        // In this order, the table that goes with a loss is in place before any request is aborted.
        worker.upstreams.lost.update(&lost.borrow_and_update());
        *worker.table.borrow_mut() = tables.borrow_and_update().clone();
        worker.table_changed.notify_waiters();
        tokio::select! {
            Ok(()) = tables.changed() => {}
            Ok(()) = lost.changed() => {}
            Ok(()) = exporter.changed() => {}
            else => return,
        }
    }
}

/// Retires the pooled connections when the mesh policy changes.
///
/// The kernel decides whether to redirect a connection into the mesh when it is opened, and a busy connection would
/// stay in the pool for ever. Retiring is repeated, because the kernel may get the policy later than the ingress.
async fn follow_mesh_policy(worker: Rc<Worker>, mut policy: watch::Receiver<u64>) {
    while policy.changed().await.is_ok() {
        let mut pause = MESH_POLICY_PAUSES.start;
        while pause < MESH_POLICY_PAUSES.end {
            worker.upstreams.retire_connections();
            pause = match timeout(pause, policy.changed()).await {
                Ok(Ok(())) => MESH_POLICY_PAUSES.start,
                Ok(Err(_)) => return,
                Err(_) => 2 * pause,
            };
        }
    }
}

/// Keeps the thread's clock, and calls `maintain` every few seconds.
pub async fn keep_time(maintain: impl Fn()) {
    let mut seconds = interval(Duration::from_secs(1));
    seconds.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        for _ in 0..MAINTENANCE_SECONDS {
            seconds.tick().await;
            clock::tick();
        }
        maintain();
    }
}

/// Flushes the access log, and frees the state of routes and instances that are gone.
fn maintain(worker: &Worker) {
    worker.flush_access_log();
    let table = worker.table.borrow();
    worker.upstreams.prune(|address| table.has_address(address));
    worker.stats.retain(|route| table.has_route(route));
    worker.filters.maintain(|route| table.has_route(route), |address| table.has_address(address));
}

impl Worker {
    /// A worker without listeners, whose background tasks run on the current thread.
    pub fn start(config: &WorkerConfig) -> io::Result<Rc<Self>> {
        let worker = Rc::new(Self {
            log: AccessLog::open(&config.options)?,
            exporter: RefCell::new(config.exporter.borrow().clone()),
            table: RefCell::new(config.table.borrow().clone()),
            pages: config.pages.clone(),
            ..Self::new(Arc::clone(&config.options), Arc::clone(&config.filters), config.stats.clone())
        });
        spawn_local(watch_routes(
            Rc::clone(&worker),
            config.table.clone(),
            config.lost_nodes.clone(),
            config.exporter.clone(),
        ));
        spawn_local(follow_mesh_policy(Rc::clone(&worker), config.mesh_policy.clone()));
        let maintained = Rc::clone(&worker);
        spawn_local(keep_time(move || maintain(&maintained)));
        Ok(worker)
    }

    /// A worker without routes, log or background tasks.
    pub fn new(options: Arc<Options>, filters: Arc<SharedFilters>, stats: Stats) -> Self {
        let connections_max = connections_max(&options) as usize;
        clock::tick();
        Self {
            log: None,
            exporter: RefCell::default(),
            filters: Filters::new(Arc::clone(&options), filters, stats.clone()),
            upstreams: Upstreams::with_limits(options.upstream),
            options,
            table: RefCell::default(),
            table_changed: Notify::new(),
            pages: watch::channel(Arc::default()).1,
            stats,
            no_route: "".into(),
            connection_permits: Arc::new(Semaphore::new(connections_max)),
            passthrough_permits: Semaphore::new(connections_max.div_ceil(2)),
            random: Random::new(),
            spare_messages: RefCell::default(),
            shutdown_since: Cell::new(None),
        }
    }

    /// From now on, connections close between two requests.
    pub fn begin_shutdown(&self) {
        if !self.is_shutting_down() {
            self.shutdown_since.set(Some(clock::now()));
            self.table_changed.notify_waiters();
        }
    }

    fn flush_access_log(&self) {
        if let Some(log) = &self.log {
            log.flush();
        }
    }

    #[inline]
    pub fn balancer(&self) -> Balancer<'_> {
        Balancer {
            strategy: self.options.strategy,
            random: &self.random,
            upstreams: &self.upstreams,
            filters: &self.filters,
        }
    }

    #[inline]
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown_since.get().is_some()
    }

    /// Whether the grace period of a shutdown is over, so that idle connections are to be closed.
    pub fn is_closing(&self) -> bool {
        self.shutdown_since.get().is_some_and(|since| clock::now() - since >= SHUTDOWN_GRACE_SECONDS)
    }

    /// Whether no more connections are accepted, so that new clients may be waiting.
    pub fn is_at_connection_limit(&self) -> bool {
        self.connection_permits.available_permits() == 0
    }

    /// Lends out the buffers for one request. [`Self::put_messages`] takes them back.
    #[inline]
    pub fn take_messages(&self) -> Box<Messages> {
        self.spare_messages.borrow_mut().pop().unwrap_or_default()
    }

    #[inline]
    pub fn put_messages(&self, mut messages: Box<Messages>) {
        let mut spare = self.spare_messages.borrow_mut();
        if spare.len() < SPARE_MESSAGES_MAX && messages.reset() {
            spare.push(messages);
        }
    }

    /// The request's place in a trace, if tracing is configured.
    #[inline]
    pub fn begin_span(&self, headers: &Headers) -> Option<SpanContext> {
        let context = SpanContext::begin(headers, self.options.tracing.as_ref()?, &self.random);
        Some(if self.exporter.borrow().is_some() { context } else { context.without_span() })
    }

    /// The edge of the service graph for a request that the ingress answers itself.
    pub fn own_edge<'a>(&'a self, route: Option<&'a RouteNode>, peer: IpAddr) -> Edge<'a> {
        let service = route.and_then(RouteNode::first_service).unwrap_or(&self.no_route);
        Edge {
            route: route.map_or(&self.no_route, |route| &route.name),
            service,
            instance: None,
            peer,
            is_via_mesh: false,
        }
    }

    /// Logs, exports and counts a finished request.
    #[inline]
    pub fn record(&self, record: &Record<'_>) {
        if let Some(log) = &self.log {
            log.write(record);
        }
        if let Some(context) = record.span
            && context.is_sampled()
            && let Some(request) = record.request
            && let Some(exporter) = &*self.exporter.borrow()
        {
            exporter.send(span(record, request, context));
        }
        let mut counts = self.stats.lock();
        counts.record_status(record.edge.route, record.status, record.took);
        // The traffic of tunnels and passthrough connections is counted while they last.
        if record.request.is_some() && record.status != 101 {
            counts.traffic.record(record);
        }
        counts.taps.offer(record);
    }

    /// Sets the configured request ID header, if any, to a new random UUID.
    #[inline]
    pub fn add_request_id(&self, headers: &mut Headers) {
        if let Some(name) = &self.options.request_id {
            let random = (u128::from(self.random.next()) << 64) | u128::from(self.random.next());
            let id = uuid::Builder::from_random_bytes(random.to_be_bytes()).into_uuid();
            headers.set(name, id.hyphenated().encode_lower(&mut [0; uuid::fmt::Hyphenated::LENGTH]));
        }
    }
}
