//! Forwards queries for names outside the cluster to the machine's own nameservers, for the node's
//! allocations, which have no other nameserver.
//!
//! By default, only allocations are served: the machine uses its own nameservers, and one of those may forward queries
//! to this resolver. Names in Consul's domain are forwarded to a configured Consul for every client.

use crate::framing::{framed, read_message};
use crate::silent::{SilentServers, connect_udp};
use crate::stats::Stats;
use dns::{ForwardedQuery, ResponseCache, Transport, is_conclusive};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use keyed_limit::{KeyedLimit, Permit};
use parking_lot::Mutex;
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

/// Time after which the next nameserver is asked too.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a nameserver's answer is still used. C libraries wait that long.
const LATE_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a later nameserver's denial of a name waits for a silent one, which may be the only one to know that name.
const DENIAL_DELAY: Duration = Duration::from_millis(300);
/// Limits the sockets that wait for a silent nameserver after the client has had its response.
const LATE_QUERIES_MAX: usize = 64;
const QUERIES_MAX: usize = 512;
const QUERIES_PER_CLIENT_MAX: usize = 128;
/// Limits for prepared queries that fail over through the servers, which may take seconds.
const FAILOVERS_MAX: usize = 64;
const FAILOVERS_PER_CLIENT_MAX: usize = 16;
/// Number of nameservers to try; C libraries use no more either.
const NAMESERVERS_MAX: usize = 3;
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// How long it is not read again. It changes with the machine's networks.
const RESOLV_CONF_LIFETIME: Duration = Duration::from_secs(1);
const DNS_PORT: u16 = 53;

/// Caches responses, and limits the number of concurrent queries.
#[derive(Clone)]
pub struct Forwarder {
    cache: Arc<Mutex<Cache>>,
    forwarded: QueryLimit,
    failovers: QueryLimit,
    nameservers: fn() -> Vec<SocketAddr>,
}

/// Whom to ask.
#[derive(Clone, Copy)]
pub enum Upstream<'a> {
    /// These or, if there are none, the machine's own nameservers.
    Recursors(&'a [SocketAddr]),
    Consul(&'a [SocketAddr]),
}

pub enum Forwarded {
    /// From the cache, or because the limit is reached.
    Ready(Vec<u8>),
    Pending(PendingForward),
}

type Answer = BoxFuture<'static, Option<Vec<u8>>>;

struct Exchange {
    response: Option<Vec<u8>>,
    /// Whether a nameserver that does not count as silent has failed or was late.
    has_passed_over: bool,
}

struct Cache {
    responses: ResponseCache,
    started_at: Instant,
    /// The nameservers that the responses are from.
    recursors: Vec<SocketAddr>,
    consul: Vec<SocketAddr>,
    /// The machine's own, and when they were read.
    own: Option<(Vec<SocketAddr>, Instant)>,
    silent: SilentServers,
    late_queries: Arc<Semaphore>,
    hits: u64,
    misses: u64,
}

impl Cache {
    fn uses(&self, server: SocketAddr) -> bool {
        self.recursors.contains(&server) || self.consul.contains(&server)
    }

    /// The nameservers to ask. Forgets all responses if they have changed, or if one that was passed over has returned.
    fn follow(&mut self, upstream: Upstream<'_>, read_own: fn() -> Vec<SocketAddr>) -> &[SocketAddr] {
        let (known, current) = match upstream {
            Upstream::Consul(servers) => (&mut self.consul, servers),
            Upstream::Recursors([]) => {
                self.own.take_if(|(_, read_at)| read_at.elapsed() >= RESOLV_CONF_LIFETIME);
                (&mut self.recursors, &self.own.get_or_insert_with(|| (read_own(), Instant::now())).0[..])
            }
            Upstream::Recursors(servers) => (&mut self.recursors, servers),
        };
        if self.silent.take_returned() || known != current {
            *known = current.to_vec();
            self.responses.clear();
        }
        known
    }
}

/// A limit on concurrent queries, in total and per client.
#[derive(Clone)]
struct QueryLimit {
    total: Arc<Semaphore>,
    per_client: KeyedLimit,
}

impl QueryLimit {
    fn new(max: usize, max_per_client: usize) -> Self {
        Self { total: Arc::new(Semaphore::new(max)), per_client: KeyedLimit::new(max_per_client) }
    }

    fn try_acquire(&self, client: IpAddr) -> Option<(OwnedSemaphorePermit, Permit)> {
        let permit = Arc::clone(&self.total).try_acquire_owned().ok();
        permit.zip(self.per_client.try_acquire(client))
    }
}

/// A query that counts towards the limit until it is answered.
pub struct PendingForward {
    query: ForwardedQuery,
    nameservers: Vec<SocketAddr>,
    cache: Arc<Mutex<Cache>>,
    timeout: Duration,
    _permit: (OwnedSemaphorePermit, Permit),
}

impl Forwarder {
    pub fn new(nameservers: fn() -> Vec<SocketAddr>) -> Self {
        let forwarded = QueryLimit::new(QUERIES_MAX, QUERIES_PER_CLIENT_MAX);
        let failovers = QueryLimit::new(FAILOVERS_MAX, FAILOVERS_PER_CLIENT_MAX);
        let cache = Cache {
            responses: ResponseCache::default(),
            started_at: Instant::now(),
            recursors: Vec::new(),
            consul: Vec::new(),
            own: None,
            silent: SilentServers::default(),
            late_queries: Arc::new(Semaphore::new(LATE_QUERIES_MAX)),
            hits: 0,
            misses: 0,
        };
        Self { cache: Arc::new(Mutex::new(cache)), forwarded, failovers, nameservers }
    }

    pub fn stats(&self) -> Stats {
        let cache = self.cache.lock();
        let cache_entries = cache.responses.count() as u64;
        let cache_bytes = cache.responses.bytes() as u64;
        Stats { cache_hits: cache.hits, cache_misses: cache.misses, cache_entries, cache_bytes, ..Stats::default() }
    }

    /// Acquires a permit for a prepared query's failover, unless the limit is reached.
    pub fn acquire_failover(&self, client: IpAddr) -> Option<(OwnedSemaphorePermit, Permit)> {
        self.failovers.try_acquire(client)
    }

    pub fn forward(
        &self,
        query: ForwardedQuery,
        upstream: Upstream<'_>,
        client: IpAddr,
        transport: Transport,
    ) -> Forwarded {
        let mut cache = self.cache.lock();
        let nameservers = cache.follow(upstream, self.nameservers).to_vec();
        let now = cache.started_at.elapsed();
        let cached = cache.responses.get(&query, transport, now);
        cache.hits += u64::from(cached.is_some());
        cache.misses += u64::from(cached.is_none());
        drop(cache);
        if cached.is_none()
            && let Some(_permit) = self.forwarded.try_acquire(client)
        {
            return Forwarded::Pending(PendingForward {
                query,
                nameservers,
                cache: Arc::clone(&self.cache),
                timeout: UPSTREAM_TIMEOUT,
                _permit,
            });
        }
        Forwarded::Ready(query.finish(cached))
    }
}

impl PendingForward {
    /// Replaces the default time after which the next nameserver is asked, if there is another.
    pub fn with_timeout(self, timeout: Option<Duration>) -> Self {
        Self { timeout: timeout.unwrap_or(self.timeout), ..self }
    }

    pub async fn answer(self, transport: Transport, id: u16) -> Vec<u8> {
        let Exchange { response, has_passed_over } = self.exchange(transport, id).await;
        // The nameserver that was passed over may know the name, and may be back before it counts as silent.
        if let Some(response) = response.as_ref().filter(|response| !has_passed_over || has_records(response)) {
            let mut cache = self.cache.lock();
            if [&cache.recursors, &cache.consul].contains(&&self.nameservers) {
                let now = cache.started_at.elapsed();
                cache.responses.insert(&self.query, response, now);
            }
        }
        self.query.finish(response)
    }

    /// Asks one nameserver after the other, and returns the first conclusive response, or else the last one. The next
    /// nameserver is asked when one fails or is slow, and the slow one can still answer.
    async fn exchange(&self, transport: Transport, id: u16) -> Exchange {
        let silent = self.cache.lock().silent.clone();
        let mut unasked = self.nameservers.iter().copied();
        let mut has_silent = false;
        let mut pending = FuturesUnordered::new();
        let mut refusal = None;
        let mut has_passed_over = false;
        let silent_count = || self.nameservers.iter().filter(|server| silent.contains(**server)).count();
        let response = loop {
            let asked = unasked.next();
            pending.extend(asked.map(|server| self.ask(server, transport, id, silent.clone())));
            if unasked.len() > 0 && asked.is_some_and(|server| silent.contains(server)) {
                has_silent = true;
                continue;
            }
            tokio::select! {
                finished = pending.next() => match finished {
                    // A failure is final too if only silent nameservers are left: the client would not wait for them.
                    Some(Some(response))
                        if has_silent && (is_conclusive(&response) || pending.len() + unasked.len() <= silent_count()) =>
                    {
                        let mut other = None;
                        if !has_records(&response) {
                            other = timeout(DENIAL_DELAY, pending.next()).await.ok().flatten().flatten();
                        }
                        self.listen_further(pending);
                        break other.filter(|other| has_records(other)).or(Some(response));
                    }
                    Some(Some(response)) if is_conclusive(&response) => break Some(response),
                    Some(response) => refusal = response.or(refusal),
                    None => break refusal,
                },
                () = sleep(self.timeout), if unasked.len() > 0 => {
                    if let Some(late) = asked {
                        let cache = Arc::clone(&self.cache);
                        silent.suspect(late, move || cache.lock().uses(late));
                    }
                }
            }
            has_passed_over = true;
        };
        Exchange { response, has_passed_over }
    }

    /// Keeps the unanswered queries open for a while, because an answer that comes too late still ends a silence.
    fn listen_further(&self, pending: FuturesUnordered<Answer>) {
        let Ok(permit) = Arc::clone(&self.cache.lock().late_queries).try_acquire_owned() else { return };
        tokio::spawn(timeout(UPSTREAM_TIMEOUT, async move {
            pending.count().await;
            drop(permit);
        }));
    }

    fn ask(&self, server: SocketAddr, transport: Transport, id: u16, silent: SilentServers) -> Answer {
        let query = self.query.clone();
        let limit = self.timeout.max(LATE_ANSWER_TIMEOUT);
        Box::pin(async move {
            let response = match transport {
                Transport::Udp => timeout(limit, query_udp(&query, id, server)).await,
                Transport::Tcp => timeout(limit, query_tcp(&query, id, server)).await,
            };
            let response = response.unwrap_or_else(|elapsed| Err(elapsed.into()));
            if response.is_ok() {
                silent.on_answer(server);
            }
            response.inspect_err(|error| tracing::debug!(%server, %error, "failed to query a nameserver")).ok()
        })
    }
}

/// Whether the answer section has any (RFC 1035, section 4.1.1).
fn has_records(response: &[u8]) -> bool {
    response.get(6..8).is_some_and(|count| count != [0, 0])
}

/// Queries by UDP. Each query uses a new socket with a random source port, which makes forged responses
/// harder.
async fn query_udp(query: &ForwardedQuery, id: u16, server: SocketAddr) -> io::Result<Vec<u8>> {
    let socket = connect_udp(server).await?;
    socket.send(&query.with_id(id)).await?;
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if let Some(answer) = query.accept_response(id, &buffer[..length]) {
            return Ok(answer);
        }
    }
}

async fn query_tcp(query: &ForwardedQuery, id: u16, server: SocketAddr) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&framed(&query.with_id(id))).await?;
    let answer = read_message(&mut stream).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    query.accept_response(id, &answer).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The machine's nameservers.
pub fn nameservers() -> Vec<SocketAddr> {
    parse_resolv_conf(&fs::read_to_string(RESOLV_CONF).unwrap_or_default())
}

fn parse_resolv_conf(resolv_conf: &str) -> Vec<SocketAddr> {
    let lines = resolv_conf.lines().map(str::split_whitespace);
    let named = lines.filter_map(|mut words| words.next().filter(|word| *word == "nameserver").and(words.next()));
    named.filter_map(parse_nameserver).take(NAMESERVERS_MAX).collect()
}

/// Parses an address. Routers may announce themselves by a link-local one with an interface, such as
/// `fe80::1%eth0`.
fn parse_nameserver(address: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = address.split_once('%') else {
        return Some(SocketAddr::new(address.parse().ok()?, DNS_PORT));
    };
    let interface = nix::net::if_::if_nametoindex(interface).ok()?;
    Some(SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, interface).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_queries_do_not_starve_forwarding() {
        let forwarder = Forwarder::new(Vec::new);
        let client = |number: usize| IpAddr::from([10, 0, 0, number as u8]);
        let permit: Vec<_> =
            (0..2 * FAILOVERS_MAX).filter_map(|number| forwarder.acquire_failover(client(number))).collect();
        assert_eq!(permit.len(), FAILOVERS_MAX);
        assert!(forwarder.forwarded.try_acquire(client(0)).is_some());
    }

    #[test]
    fn resolv_conf_is_parsed_as_libc_does() {
        let text = "# nameserver 9.9.9.9\nsearch lan\nnameserver 127.0.0.53\nnameserver\nnameserver\tfe80::1%lo\n\
                    nameserver fe80::1%gone\nnameserver 2001:db8::1 x\nnameserver 1.1.1.1\n";
        let servers: Vec<String> = parse_resolv_conf(text).iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["127.0.0.53:53", "[fe80::1%1]:53", "[2001:db8::1]:53"]);
    }
}
