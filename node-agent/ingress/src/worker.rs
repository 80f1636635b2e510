//! A worker thread of the proxy, with its own listeners, clients, copy of the routing table and
//! connections to instances. Handling a request involves no state that is shared with other threads.

use crate::auth::BasicAuth;
use crate::downstream::activity::{Activity, LocalExecutor, TrackedStream, now};
use crate::downstream::passthrough::{self, Client};
use crate::downstream::preamble::{self, ClientHello};
use crate::http::body::OpenResponses;
use crate::http::exchange::{self, Exchange};
use crate::http::headers::{Peer, Trust};
use crate::options::{Options, Strategy};
use crate::telemetry::access_log::AccessLog;
use crate::telemetry::stats::Stats;
use crate::upstream::{SendError, Upstreams, keep_alive};
use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue};
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, StatusCode, Version};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use ipnet::IpNet;
use route_tags::proxy_protocol::Endpoints;
use route_tags::{RouteNode, Table, Target};
use rustls::ServerConfig;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, timeout_at};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum size of a request's or response's header. Larger requests are refused with status 431.
pub const HEAD_BYTES_MAX: usize = 64 << 10;
/// How long a worker that shuts down waits for idle clients. Clients that send another request get `Connection: close`.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// Maximum number of instances that are tried for a request or connection.
const ATTEMPTS_MAX: usize = 3;
/// The golden ratio as a 32-bit fraction; its multiples are distributed evenly.
const GOLDEN: u32 = 0x9E37_79B9;

pub struct Worker {
    pub options: Arc<Options>,
    pub table: RefCell<Table>,
    pub upstreams: Rc<Upstreams>,
    responses: OpenResponses,
    pub stats: Stats,
    /// Shared, as passwords are checked once for all threads. Only requests that need one touch it.
    pub auth: Arc<BasicAuth>,
    pub log: Option<AccessLog>,
    /// Name under which requests without a route are counted.
    pub no_route: Arc<str>,
    rng_state: Cell<u64>,
    request_id: Option<HeaderName>,
    shutdown: watch::Receiver<bool>,
    connection_permits: Arc<Semaphore>,
    /// Limits passthrough connections. They have no idle timeout, so the remaining capacity is reserved for HTTP.
    pub passthrough_permits: Semaphore,
}

/// Everything that a worker needs, including channels for later changes.
pub struct WorkerConfig {
    pub options: Arc<Options>,
    pub listeners: Vec<Listener>,
    pub table: watch::Receiver<Table>,
    pub lost_nodes: watch::Receiver<BTreeSet<IpNet>>,
    pub shutdown: watch::Receiver<bool>,
    pub stats: Stats,
    pub auth: Arc<BasicAuth>,
}

pub struct Listener {
    pub socket: std::net::TcpListener,
    pub protocol: Protocol,
}

/// The protocol of a listener.
#[derive(Clone)]
pub enum Protocol {
    Http,
    /// TLS, which is terminated here if there are certificates, unless the server name has a passthrough route.
    Tls(Option<Arc<ServerConfig>>),
    /// Any protocol: connections to this port are passed through.
    Passthrough(u16),
}

/// Runs the worker. Returns after shutdown, when the last connection has closed.
pub fn run(config: WorkerConfig) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let local = LocalSet::new();
    local.block_on(&runtime, async {
        let connections_max = config.options.connections_max.div_ceil(config.options.threads()) as usize;
        let worker = Rc::new(Worker::new(&config, connections_max)?);
        spawn_local(watch_routes(Rc::clone(&worker), config.table, config.lost_nodes));
        spawn_local(maintain(Rc::clone(&worker)));
        for Listener { socket: listener, protocol } in config.listeners {
            // Accepted connections inherit this option.
            keep_alive(&listener)?;
            let listener = TcpListener::from_std(listener)?;
            spawn_local(accept(Rc::clone(&worker), listener, protocol));
        }
        let mut shutdown = config.shutdown.clone();
        // A closed channel also means shutdown.
        let _ = shutdown.wait_for(|shutdown| *shutdown).await;
        let _ = worker.connection_permits.acquire_many(u32::try_from(connections_max).unwrap_or(u32::MAX)).await;
        worker.log.iter().for_each(AccessLog::flush);
        Ok(())
    })
}

async fn watch_routes(
    worker: Rc<Worker>,
    mut tables: watch::Receiver<Table>,
    mut lost: watch::Receiver<BTreeSet<IpNet>>,
) {
    loop {
        // In this order, the table that goes with a loss is in node before any request is aborted.
        worker.upstreams.lost.update(&lost.borrow_and_update());
        *worker.table.borrow_mut() = tables.borrow_and_update().clone();
        tokio::select! {
            Ok(()) = tables.changed() => {}
            Ok(()) = lost.changed() => {}
            else => return,
        }
    }
}

async fn maintain(worker: Rc<Worker>) {
    loop {
        sleep(MAINTENANCE_INTERVAL).await;
        worker.log.iter().for_each(AccessLog::flush);
        worker.responses.abort_stalled(now());
        let table = worker.table.borrow().clone();
        let targets = table.routes().flat_map(|route| route.targets.iter());
        let known: BTreeSet<SocketAddr> = targets.map(|target| target.address).collect();
        worker.upstreams.prune(|address| known.contains(&address));
        let names: BTreeSet<&str> = table.routes().map(|node| &*node.name).collect();
        worker.stats.retain(|route| names.contains(route));
    }
}

async fn accept(worker: Rc<Worker>, listener: TcpListener, protocol: Protocol) {
    let mut shutdown = worker.shutdown.clone();
    loop {
        let Ok(permit) = Arc::clone(&worker.connection_permits).acquire_owned().await else { return };
        tokio::select! {
            biased;
            _ = shutdown.wait_for(|shutdown| *shutdown) => return,
            accepted = listener.accept() => match accepted {
                Ok((stream, address)) => {
                    let _ = stream.set_nodelay(true);
                    spawn_local(on_connection(Rc::clone(&worker), stream, address, protocol.clone(), permit));
                }
                // Out of file descriptors or memory; wait for other connections to end.
                Err(_) => sleep(Duration::from_millis(20)).await,
            },
        }
    }
}

/// Reads the PROXY header and the ClientHello, if any, and dispatches the connection. Clients that do not send them in
/// time are disconnected.
async fn on_connection(
    worker: Rc<Worker>,
    mut stream: TcpStream,
    address: SocketAddr,
    protocol: Protocol,
    permit: OwnedSemaphorePermit,
) {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let Ok(destination) = stream.local_addr() else { return };
    let mut ends = Endpoints { client: address, destination };
    if worker.options.expects_proxy_header(address.ip()) {
        let Ok(Ok(proxied)) = timeout_at(deadline, preamble::read_proxy_header(&mut stream)).await else { return };
        ends = proxied.unwrap_or(ends);
    }
    let address = ends.client;
    let tls = match protocol {
        Protocol::Http => return serve_http(worker, stream, address, false, permit).await,
        Protocol::Tls(tls) => tls,
        Protocol::Passthrough(port) => {
            let route = worker.table.borrow().find_port(port);
            if let Some(route) = route {
                passthrough::serve(&worker, &route, ends, Client { stream, sent: Vec::new() }).await;
            }
            return;
        }
    };
    let Ok(Ok(hello)) = timeout_at(deadline, ClientHello::read(stream)).await else { return };
    let route = hello.server_name().and_then(|name| worker.table.borrow().find_passthrough(&name));
    match (route, tls) {
        (Some(route), _) => passthrough::serve(&worker, &route, ends, hello.into_passthrough()).await,
        (None, Some(tls)) => {
            if let Ok(Ok(stream)) = timeout_at(deadline, hello.accept(tls)).await {
                serve_http(worker, stream, address, true, permit).await;
            }
        }
        (None, None) => {
            worker.stats.record(&worker.no_route, StatusCode::NOT_FOUND.as_u16(), Duration::ZERO);
            drop(timeout_at(deadline, hello.refuse()).await);
        }
    }
}

async fn serve_http<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    worker: Rc<Worker>,
    stream: S,
    address: SocketAddr,
    has_tls: bool,
    permit: OwnedSemaphorePermit,
) {
    let activity = Activity::new(permit, worker.options.idle_max(address.ip()));
    let peer = Rc::new(Peer::new(address.ip(), Trust::of(&worker.options, address.ip()), has_tls));
    let mut shutdown = worker.shutdown.clone();
    let service = {
        let (worker, activity) = (Rc::clone(&worker), Arc::clone(&activity));
        service_fn(move |request: Request<Incoming>| {
            let (worker, peer, is_http2) = (Rc::clone(&worker), Rc::clone(&peer), request.version() == Version::HTTP_2);
            let exchange = Exchange::begin(&worker, &activity, is_http2);
            async move {
                let response = exchange::handle(exchange, &peer, request).await;
                if is_http2 {
                    worker.responses.watch(response.body());
                }
                Ok::<_, Infallible>(response)
            }
        })
    };
    let mut http = auto::Builder::new(LocalExecutor);
    // `Activity` enforces timeouts at a lower cost.
    http.http1().header_read_timeout(None).max_buf_size(HEAD_BYTES_MAX);
    http.http2().max_header_list_size(HEAD_BYTES_MAX as u32).max_concurrent_streams(256);
    let io = TokioIo::new(TrackedStream { stream, activity: Arc::clone(&activity) });
    let mut connection = pin!(http.serve_connection_with_upgrades(io, service));
    let ends = async {
        let _ = shutdown.wait_for(|shutdown| *shutdown).await;
        sleep(SHUTDOWN_GRACE).await;
    };
    tokio::select! {
        _ = connection.as_mut() => return,
        () = activity.timed_out(&worker.connection_permits) => {}
        () = ends => {}
    }
    // HTTP/2 clients get a GOAWAY, and what they have sent meanwhile is still answered.
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = connection => {}
        () = activity.timed_out(&worker.connection_permits) => {}
    }
}

impl Worker {
    fn new(config: &WorkerConfig, connections_max: usize) -> io::Result<Self> {
        let options = Arc::clone(&config.options);
        Ok(Self {
            log: options.access_log.as_deref().map(AccessLog::open).transpose()?,
            request_id: options.request_id.as_ref().and_then(|name| name.parse().ok()),
            options,
            table: RefCell::default(),
            upstreams: Rc::default(),
            responses: OpenResponses::default(),
            stats: config.stats.clone(),
            auth: Arc::clone(&config.auth),
            no_route: "".into(),
            // Seeded with random bytes from the kernel.
            rng_state: Cell::new(std::hash::RandomState::new().build_hasher().finish()),
            shutdown: config.shutdown.clone(),
            connection_permits: Arc::new(Semaphore::new(connections_max)),
            passthrough_permits: Semaphore::new(connections_max.div_ceil(2)),
        })
    }

    pub fn is_shutting_down(&self) -> bool {
        *self.shutdown.borrow()
    }

    pub fn add_request_id(&self, headers: &mut HeaderMap) {
        if let Some(name) = &self.request_id {
            let random = (u128::from(self.random()) << 64) | u128::from(self.random());
            let id = uuid::Builder::from_random_bytes(random.to_be_bytes()).into_uuid();
            headers.insert(name, HeaderValue::try_from(id.to_string()).expect("a UUID is printable"));
        }
    }

    /// Selects an instance that was not tried yet. One that recently refused a connection is used only if
    /// there is no better one.
    pub fn choose<'a>(&self, route: &'a RouteNode, tried: &[SocketAddr]) -> Option<&'a Target> {
        // At a retry, `route` may be older than the loss of a node.
        let is_available = |target: &&Target| tried.is_empty() || !self.is_lost(target);
        let is_good = |target: &&Target| {
            !tried.contains(&target.address) && !self.upstreams.is_ejected(target.address) && is_available(target)
        };
        let first = self.pick(route)?;
        if is_good(&first) {
            return Some(first);
        }
        let weighted = || route.targets.iter().filter(|target| target.share > 0.0).filter(is_available);
        let good = weighted().filter(is_good).count();
        let offset = self.random() as usize;
        match good {
            0 => {
                let untried = weighted().find(|target| !tried.contains(&target.address));
                untried.or(Some(first).filter(is_available)).or_else(|| weighted().next())
            }
            _ => weighted().filter(is_good).nth(offset % good),
        }
    }

    /// Whether to try again after `tried` have failed. An instance that could not be reached is not tried again.
    pub fn should_retry(&self, route: &RouteNode, tried: &[SocketAddr], error: &SendError) -> bool {
        let may_repeat = matches!(error, SendError::Exchange { .. });
        let is_candidate = |target: &Target| {
            target.share > 0.0 && (may_repeat || !tried.contains(&target.address)) && !self.is_lost(target)
        };
        tried.len() < ATTEMPTS_MAX && route.targets.iter().any(is_candidate)
    }

    fn is_lost(&self, target: &Target) -> bool {
        self.upstreams.lost.contains(target.address.ip())
    }

    fn pick<'a>(&self, route: &'a RouteNode) -> Option<&'a Target> {
        let target = |number| route.pick(number).map(|index| &route.targets[index]);
        match self.options.strategy {
            Strategy::Random => target(self.random() as u32),
            Strategy::RoundRobin => {
                self.rng_state.set(self.rng_state.get().wrapping_add(u64::from(GOLDEN)));
                target(self.rng_state.get() as u32)
            }
            Strategy::Least => {
                let (one, other) = (target(self.random() as u32)?, target(self.random() as u32)?);
                let active = |target: &Target| self.upstreams.active(target.address);
                Some(if active(other) < active(one) { other } else { one })
            }
        }
    }

    /// Generates a random number (SplitMix64). It is not secure, but nothing would be gained by predicting
    /// it.
    fn random(&self) -> u64 {
        self.rng_state.set(self.rng_state.get().wrapping_add(0x9E37_79B9_7F4A_7C15));
        let mut mixed = self.rng_state.get();
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::downstream::activity::STALL_TIMEOUT_SECS;
    use crate::http::body::ResponseBody;
    use crate::telemetry::stats::StatsByRoute;
    use hyper::body::Body;
    use std::pin::Pin;
    use std::task::{Context, Waker};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// A worker with a limit of one client, and that client's permit.
    async fn worker(shutdown: &watch::Sender<bool>) -> (Rc<Worker>, OwnedSemaphorePermit) {
        let (_table, table) = watch::channel(Table::default());
        let (options, stats) = (Arc::new(Options::default()), Stats::default());
        let (auth, shutdown) = (Arc::default(), shutdown.subscribe());
        let lost = watch::Sender::default().subscribe();
        let config = WorkerConfig { options, listeners: Vec::new(), table, lost_nodes: lost, shutdown, stats, auth };
        let worker = Rc::new(Worker::new(&config, 1).expect("a worker"));
        let permit = Arc::clone(&worker.connection_permits).acquire_owned().await.expect("a node");
        (worker, permit)
    }

    /// A worker with a limit of one client, and that client's first request.
    async fn busy_worker() -> (Rc<Worker>, Exchange) {
        let (worker, permit) = worker(&watch::Sender::new(false)).await;
        let exchange = Exchange::begin(&worker, &Activity::new(permit, Duration::ZERO), true);
        (worker, exchange)
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_http2_client_gets_a_goaway() {
        let shutdown = watch::Sender::new(false);
        let (worker, permit) = worker(&shutdown).await;
        let (mut client, stream) = tokio::io::duplex(1024);
        // The preface and empty settings (RFC 9113 section 3.4).
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.expect("is sent");
        let (address, mut received) = (SocketAddr::from(([127, 0, 0, 1], 1)), Vec::new());
        let ((), read) =
            tokio::join!(serve_http(worker, stream, address, false, permit), client.read_to_end(&mut received));
        read.expect("the end of the connection");
        let goaway = [0, 0, 8, 7, 0, 0, 0, 0, 0];
        assert!(received.windows(goaway.len()).any(|header| header == goaway), "{received:?}");
    }

    #[tokio::test]
    async fn an_abandoned_request_counts_as_499() {
        let (worker, exchange) = busy_worker().await;
        drop(exchange);
        let mut counts = StatsByRoute::new();
        worker.stats.add_to(&mut counts);
        assert_eq!(counts[""].requests.get(&499), Some(&1));
    }

    #[tokio::test]
    async fn a_stalled_response_is_aborted() {
        let (worker, exchange) = busy_worker().await;
        let mut answer = ResponseBody::local(vec![0; 100 * 1024].into(), exchange);
        worker.responses.watch(&answer);
        assert!(Pin::new(&mut answer).poll_frame(&mut Context::from_waker(Waker::noop())).is_ready());
        let is_held = |seconds| {
            worker.responses.abort_stalled(now() + seconds);
            worker.connection_permits.available_permits() == 0
        };
        // A slow client needs some time for this amount of data.
        assert_eq!((is_held(STALL_TIMEOUT_SECS + 2), is_held(STALL_TIMEOUT_SECS + 102)), (true, false));
        drop(answer);
    }
}
