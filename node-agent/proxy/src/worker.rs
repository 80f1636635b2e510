//! A worker thread of the proxy, with its own listeners, clients, copy of the routing table and
//! connections to instances. Handling a request involves no state that is shared with other threads.

use crate::access_log::AccessLog;
use crate::auth::Guards;
use crate::body::Answers;
use crate::client::{self, Hello};
use crate::exchange::{self, Exchange};
use crate::headers::{Peer, Trust};
use crate::options::{Options, Strategy};
use crate::passthrough::{self, Client};
use crate::pulse::{Heard, Here, Pulse, now};
use crate::tally::Tally;
use crate::upstream::{SendError, Upstreams, keep_alive};
use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue};
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, StatusCode, Version};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use ingress::proxy_header::Ends;
use ingress::{Place, Table, Target};
use ipnet::IpNet;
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

const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);
const TIDY_EVERY: Duration = Duration::from_secs(5);
/// Maximum size of a request's or response's header. Larger requests are refused with status 431.
pub const HEAD_BYTES_MAX: usize = 64 << 10;
/// How long an ending worker waits for idle clients. Clients that send another request are told to
/// close the connection.
const QUIET_END: Duration = Duration::from_secs(10);
/// Maximum number of instances that are tried for a request or connection.
const ATTEMPTS_MAX: usize = 3;
/// The golden ratio as a 32-bit fraction; its multiples are distributed evenly.
const GOLDEN: u32 = 0x9E37_79B9;

pub struct Worker {
    pub options: Arc<Options>,
    pub table: RefCell<Table>,
    pub upstreams: Rc<Upstreams>,
    answers: Answers,
    pub tally: Tally,
    /// Shared, as passwords are checked once for all threads. Only requests that need one touch it.
    pub guards: Arc<Guards>,
    pub log: Option<AccessLog>,
    /// Name under which requests without a route are counted.
    pub no_route: Arc<str>,
    number: Cell<u64>,
    request_id: Option<HeaderName>,
    ending: watch::Receiver<bool>,
    places: Arc<Semaphore>,
    /// Places that connections may have that are passed on. They may be idle for as long as they like, so HTTP keeps the
    /// others.
    pub passed_on: Semaphore,
}

/// Everything that a worker needs, including channels for later changes.
pub struct Orders {
    pub options: Arc<Options>,
    pub listeners: Vec<Door>,
    pub table: watch::Receiver<Table>,
    pub lost: watch::Receiver<BTreeSet<IpNet>>,
    pub ending: watch::Receiver<bool>,
    pub tally: Tally,
    pub guards: Arc<Guards>,
}

pub struct Door {
    pub listener: std::net::TcpListener,
    pub entrance: Entrance,
}

/// What clients of a listener speak.
#[derive(Clone)]
pub enum Entrance {
    Plain,
    /// TLS, which is ended here if there are certificates, unless it is to be passed on.
    Tls(Option<Arc<ServerConfig>>),
    /// Anything: connections to this port are passed on.
    Port(u16),
}

/// Runs the worker. Returns after the order to end, when the last client has gone.
pub fn run(orders: Orders) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let local = LocalSet::new();
    local.block_on(&runtime, async {
        let connections_max = orders.options.connections_max.div_ceil(orders.options.threads()) as usize;
        let worker = Rc::new(Worker::new(&orders, connections_max)?);
        spawn_local(follow(Rc::clone(&worker), orders.table, orders.lost));
        spawn_local(tidy(Rc::clone(&worker)));
        for Door { listener, entrance } in orders.listeners {
            // Accepted connections inherit this option.
            keep_alive(&listener)?;
            let listener = TcpListener::from_std(listener)?;
            spawn_local(accept(Rc::clone(&worker), listener, entrance));
        }
        let mut ending = orders.ending.clone();
        // A closed channel also means the end.
        let _ = ending.wait_for(|ending| *ending).await;
        let _ = worker.places.acquire_many(u32::try_from(connections_max).unwrap_or(u32::MAX)).await;
        worker.log.iter().for_each(AccessLog::flush);
        Ok(())
    })
}

async fn follow(worker: Rc<Worker>, mut tables: watch::Receiver<Table>, mut lost: watch::Receiver<BTreeSet<IpNet>>) {
    loop {
        // In this order, the table that goes with a loss is in place before any request is aborted.
        worker.upstreams.lost.update(&lost.borrow_and_update());
        *worker.table.borrow_mut() = tables.borrow_and_update().clone();
        tokio::select! {
            Ok(()) = tables.changed() => {}
            Ok(()) = lost.changed() => {}
            else => return,
        }
    }
}

async fn tidy(worker: Rc<Worker>) {
    loop {
        sleep(TIDY_EVERY).await;
        worker.log.iter().for_each(AccessLog::flush);
        worker.answers.end_stalled(now());
        let table = worker.table.borrow().clone();
        let targets = table.places().flat_map(|place| place.targets.iter());
        let known: BTreeSet<SocketAddr> = targets.map(|target| target.address).collect();
        worker.upstreams.tidy(|address| known.contains(&address));
        let names: BTreeSet<&str> = table.places().map(|place| &*place.name).collect();
        worker.tally.retain(|route| names.contains(route));
    }
}

async fn accept(worker: Rc<Worker>, listener: TcpListener, entrance: Entrance) {
    let mut ending = worker.ending.clone();
    loop {
        let Ok(place) = Arc::clone(&worker.places).acquire_owned().await else { return };
        tokio::select! {
            biased;
            _ = ending.wait_for(|ending| *ending) => return,
            accepted = listener.accept() => match accepted {
                Ok((stream, address)) => {
                    let _ = stream.set_nodelay(true);
                    spawn_local(greet(Rc::clone(&worker), stream, address, entrance.clone(), place));
                }
                // Out of file descriptors or memory; wait for other connections to end.
                Err(_) => sleep(Duration::from_millis(20)).await,
            },
        }
    }
}

/// Finds out who the client is and what it wants. Clients that do not say so in time are disconnected.
async fn greet(
    worker: Rc<Worker>,
    mut stream: TcpStream,
    address: SocketAddr,
    entrance: Entrance,
    place: OwnedSemaphorePermit,
) {
    let until = Instant::now() + HANDSHAKE_WITHIN;
    let Ok(dialled) = stream.local_addr() else { return };
    let mut ends = Ends { client: address, dialled };
    if worker.options.is_introduced(address.ip()) {
        let Ok(Ok(told)) = timeout_at(until, client::introduced(&mut stream)).await else { return };
        ends = told.unwrap_or(ends);
    }
    let address = ends.client;
    let tls = match entrance {
        Entrance::Plain => return serve(worker, stream, address, false, place).await,
        Entrance::Tls(tls) => tls,
        Entrance::Port(port) => {
            let route = worker.table.borrow().find_port(port);
            if let Some(route) = route {
                passthrough::pass_on(&worker, &route, ends, Client { stream, sent: Vec::new() }).await;
            }
            return;
        }
    };
    let Ok(Ok(hello)) = timeout_at(until, Hello::read(stream)).await else { return };
    let route = hello.server_name().and_then(|name| worker.table.borrow().find_passthrough(&name));
    match (route, tls) {
        (Some(route), _) => passthrough::pass_on(&worker, &route, ends, hello.untouched()).await,
        (None, Some(tls)) => {
            if let Ok(Ok(stream)) = timeout_at(until, hello.accept(tls)).await {
                serve(worker, stream, address, true, place).await;
            }
        }
        (None, None) => {
            worker.tally.count(&worker.no_route, StatusCode::NOT_FOUND.as_u16(), Duration::ZERO);
            drop(timeout_at(until, hello.refuse()).await);
        }
    }
}

async fn serve<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    worker: Rc<Worker>,
    stream: S,
    address: SocketAddr,
    has_tls: bool,
    place: OwnedSemaphorePermit,
) {
    let pulse = Pulse::new(place, worker.options.idle_max(address.ip()));
    let peer = Rc::new(Peer::new(address.ip(), Trust::of(&worker.options, address.ip()), has_tls));
    let mut ending = worker.ending.clone();
    let service = {
        let (worker, pulse) = (Rc::clone(&worker), Arc::clone(&pulse));
        service_fn(move |request: Request<Incoming>| {
            let (worker, peer, is_http2) = (Rc::clone(&worker), Rc::clone(&peer), request.version() == Version::HTTP_2);
            let exchange = Exchange::begin(&worker, &pulse, is_http2);
            async move {
                let response = exchange::answer(exchange, &peer, request).await;
                if is_http2 {
                    worker.answers.watch(response.body());
                }
                Ok::<_, Infallible>(response)
            }
        })
    };
    let mut http = auto::Builder::new(Here);
    // `Pulse` enforces timeouts at a lower cost.
    http.http1().header_read_timeout(None).max_buf_size(HEAD_BYTES_MAX);
    http.http2().max_header_list_size(HEAD_BYTES_MAX as u32).max_concurrent_streams(256);
    let io = TokioIo::new(Heard { stream, pulse: Arc::clone(&pulse) });
    let mut connection = pin!(http.serve_connection_with_upgrades(io, service));
    let ends = async {
        let _ = ending.wait_for(|ending| *ending).await;
        sleep(QUIET_END).await;
    };
    tokio::select! {
        _ = connection.as_mut() => return,
        () = pulse.stops(&worker.places) => {}
        () = ends => {}
    }
    // Clients of HTTP/2 are told, and what they have sent meanwhile is still answered.
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = connection => {}
        () = pulse.stops(&worker.places) => {}
    }
}

impl Worker {
    fn new(orders: &Orders, connections_max: usize) -> io::Result<Self> {
        let options = Arc::clone(&orders.options);
        Ok(Self {
            log: options.access_log.as_deref().map(AccessLog::open).transpose()?,
            request_id: options.request_id.as_ref().and_then(|name| name.parse().ok()),
            options,
            table: RefCell::default(),
            upstreams: Rc::default(),
            answers: Answers::default(),
            tally: orders.tally.clone(),
            guards: Arc::clone(&orders.guards),
            no_route: "".into(),
            // Seeded with random bytes from the kernel.
            number: Cell::new(std::hash::RandomState::new().build_hasher().finish()),
            ending: orders.ending.clone(),
            places: Arc::new(Semaphore::new(connections_max)),
            passed_on: Semaphore::new(connections_max.div_ceil(2)),
        })
    }

    pub fn is_ending(&self) -> bool {
        *self.ending.borrow()
    }

    pub fn name_request(&self, headers: &mut HeaderMap) {
        if let Some(name) = &self.request_id {
            let random = (u128::from(self.random()) << 64) | u128::from(self.random());
            let id = uuid::Builder::from_random_bytes(random.to_be_bytes()).into_uuid();
            headers.insert(name, HeaderValue::try_from(id.to_string()).expect("a UUID is printable"));
        }
    }

    /// Selects an instance that was not tried yet. One that recently refused a connection is used only if
    /// there is no better one.
    pub fn choose<'a>(&self, place: &'a Place, tried: &[SocketAddr]) -> Option<&'a Target> {
        // At a retry, `place` may be older than the loss of a node.
        let is_there = |target: &&Target| tried.is_empty() || !self.is_lost(target);
        let is_good = |target: &&Target| {
            !tried.contains(&target.address) && !self.upstreams.is_left_out(target.address) && is_there(target)
        };
        let first = self.pick(place)?;
        if is_good(&first) {
            return Some(first);
        }
        let weighty = || place.targets.iter().filter(|target| target.share > 0.0).filter(is_there);
        let good = weighty().filter(is_good).count();
        let turn = self.random() as usize;
        match good {
            0 => {
                let untried = weighty().find(|target| !tried.contains(&target.address));
                untried.or(Some(first).filter(is_there)).or_else(|| weighty().next())
            }
            _ => weighty().filter(is_good).nth(turn % good),
        }
    }

    /// Whether to try again after `tried` have failed. An instance that could not be reached is not tried again.
    pub fn has_other(&self, place: &Place, tried: &[SocketAddr], error: &SendError) -> bool {
        let may_repeat = matches!(error, SendError::Exchange { .. });
        let is_candidate = |target: &Target| {
            target.share > 0.0 && (may_repeat || !tried.contains(&target.address)) && !self.is_lost(target)
        };
        tried.len() < ATTEMPTS_MAX && place.targets.iter().any(is_candidate)
    }

    fn is_lost(&self, target: &Target) -> bool {
        self.upstreams.lost.contains(target.address.ip())
    }

    fn pick<'a>(&self, place: &'a Place) -> Option<&'a Target> {
        let target = |number| place.pick(number).map(|index| &place.targets[index]);
        match self.options.strategy {
            Strategy::Random => target(self.random() as u32),
            Strategy::RoundRobin => {
                self.number.set(self.number.get().wrapping_add(u64::from(GOLDEN)));
                target(self.number.get() as u32)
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
        self.number.set(self.number.get().wrapping_add(0x9E37_79B9_7F4A_7C15));
        let mut mixed = self.number.get();
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::Answer;
    use crate::pulse::STALLED_MAX;
    use crate::tally::Counts;
    use hyper::body::Body;
    use std::pin::Pin;
    use std::task::{Context, Waker};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// A worker with room for one client, and that client's place.
    async fn worker(ending: &watch::Sender<bool>) -> (Rc<Worker>, OwnedSemaphorePermit) {
        let (_table, table) = watch::channel(Table::default());
        let (options, tally) = (Arc::new(Options::default()), Tally::default());
        let (guards, ending) = (Arc::default(), ending.subscribe());
        let lost = watch::Sender::default().subscribe();
        let orders = Orders { options, listeners: Vec::new(), table, lost, ending, tally, guards };
        let worker = Rc::new(Worker::new(&orders, 1).expect("a worker"));
        let place = Arc::clone(&worker.places).acquire_owned().await.expect("a place");
        (worker, place)
    }

    /// A worker with room for one client, and that client's first request.
    async fn busy_worker() -> (Rc<Worker>, Exchange) {
        let (worker, place) = worker(&watch::Sender::new(false)).await;
        let exchange = Exchange::begin(&worker, &Pulse::new(place, Duration::ZERO), true);
        (worker, exchange)
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_client_of_http2_is_told_before_its_connection_ends() {
        let ending = watch::Sender::new(false);
        let (worker, place) = worker(&ending).await;
        let (mut client, stream) = tokio::io::duplex(1024);
        // The preface and empty settings (RFC 9113 section 3.4).
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.expect("is sent");
        let (address, mut said) = (SocketAddr::from(([127, 0, 0, 1], 1)), Vec::new());
        let ((), read) = tokio::join!(serve(worker, stream, address, false, place), client.read_to_end(&mut said));
        read.expect("the end of the connection");
        let goaway = [0, 0, 8, 7, 0, 0, 0, 0, 0];
        assert!(said.windows(goaway.len()).any(|header| header == goaway), "{said:?}");
    }

    #[tokio::test]
    async fn a_request_that_is_given_up_is_no_success() {
        let (worker, exchange) = busy_worker().await;
        drop(exchange);
        let mut counts = Counts::new();
        worker.tally.add_to(&mut counts);
        assert_eq!(counts[""].requests.get(&499), Some(&1));
    }

    #[tokio::test]
    async fn an_answer_that_its_client_lets_stand_is_taken_back() {
        let (worker, exchange) = busy_worker().await;
        let mut answer = Answer::own(vec![0; 100 * 1024].into(), exchange);
        worker.answers.watch(&answer);
        assert!(Pin::new(&mut answer).poll_frame(&mut Context::from_waker(Waker::noop())).is_ready());
        let is_held = |seconds| {
            worker.answers.end_stalled(now() + seconds);
            worker.places.available_permits() == 0
        };
        // A slow client needs some time for this amount of data.
        assert_eq!((is_held(STALLED_MAX + 2), is_held(STALLED_MAX + 102)), (true, false));
        drop(answer);
    }
}
