//! Decides who answers a query: the newest zone, another nameserver, or the servers.

use crate::egress::Granter;
use crate::engine_networks::EngineNetworks;
use crate::failures::FailedLookups;
use crate::forwarder::{Forwarded, Forwarder, PendingForward, Upstream};
use crate::protocol::{ClientNamespaces, EgressNames};
use crate::query_failover::FailoverQuery;
use crate::stats::Stats;
use dns::{ConsulFallback, ForwardedQuery, PrebuiltAnswers, Transport, Zone};
use ipnet::IpNet;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

/// Everything that is needed to answer queries.
pub struct ResolverState {
    pub zone: Arc<Zone>,
    /// Whether the zone has the names of the servers. After a reboot it has none before the first session.
    pub has_names: bool,
    /// The node's own addresses, on which the resolver listens.
    pub own_addresses: Vec<IpAddr>,
    /// Address ranges of the node's allocations.
    pub allocs: Vec<IpNet>,
    /// Where Consul answers for names in its domain that the zone does not have.
    pub consul: Vec<SocketAddr>,
    /// Nameservers in place of the machine's own.
    pub recursors: Vec<SocketAddr>,
    /// Clients besides allocations and the machine itself that may use the recursors.
    pub recursion_clients: Vec<IpNet>,
    /// `None` is the default.
    pub upstream_timeout: Option<std::time::Duration>,
    pub egress: EgressNames,
    pub namespaces: ClientNamespaces,
}

/// The newest data; `None` until the agent has sent its settings.
pub type StateWatch = watch::Receiver<Option<Arc<ResolverState>>>;

impl ResolverState {
    /// Appends the response to a datagram to `out`, unless that takes a [`Responder`]. These responses are the same for
    /// all clients in `default`.
    pub fn respond_prebuilt(
        &self,
        prebuilt: &mut PrebuiltAnswers,
        request: &[u8],
        client: IpAddr,
        out: &mut Vec<u8>,
    ) -> bool {
        let fallback = if self.consul.is_empty() { ConsulFallback::Off } else { ConsulFallback::On };
        self.has_names && self.namespace_of(client).is_none() && prebuilt.respond(request, &self.zone, fallback, out)
    }

    /// `None` for `default`.
    fn namespace_of(&self, client: IpAddr) -> Option<&str> {
        self.namespaces.0.get(&client.to_canonical()).map(String::as_str)
    }

    /// [`Responder::admits`], as far as the cluster knows the client.
    pub fn admits(&self, listener: IpAddr, client: IpAddr) -> bool {
        let is_in_range = |address: &IpAddr| self.allocs.iter().any(|range| range.contains(address));
        let client = client.to_canonical();
        !is_in_range(&listener)
            || is_in_range(&client)
            || client.is_loopback()
            || self.own_addresses.contains(&client)
            || self.zone.is_in_cluster(client)
    }

    /// `None` unless the client has an egress policy with names.
    fn granter(&self, client: IpAddr) -> Option<Granter> {
        let IpAddr::V4(client) = client else { return None };
        Some(Granter { client, listed: Arc::clone(self.egress.of(client)?), zone: Arc::clone(&self.zone) })
    }

    /// Whether the client is an allocation. The node itself is not, although its overlay address lies in the
    /// same range: it has other nameservers.
    fn is_alloc(&self, client: IpAddr) -> bool {
        !self.own_addresses.contains(&client) && self.allocs.iter().any(|range| range.contains(&client))
    }

    /// Whether the client gets answers about names outside the cluster. The machine itself does if the nameservers for
    /// them are not its own, which may forward to this resolver.
    fn is_recursive_for(&self, client: IpAddr) -> bool {
        let is_local = client.is_loopback() || self.own_addresses.contains(&client);
        let is_allowed = || is_local || self.recursion_clients.iter().any(|range| range.contains(&client));
        // Supervisors need the addresses of the host names that services may have.
        let is_task = is_supervisor(client) || self.is_alloc(client);
        if is_task { self.has_names } else { !self.recursors.is_empty() && is_allowed() }
    }
}

/// Tasks' supervisors ask from 127.128.0.0/10.
fn is_supervisor(client: IpAddr) -> bool {
    matches!(client.to_canonical(), IpAddr::V4(client) if matches!(client.octets(), [127, 128..192, ..]))
}

#[derive(Clone)]
pub struct Responder {
    state: StateWatch,
    seeds: Arc<Seeds>,
    queries: Arc<AtomicU64>,
    forwarder: Forwarder,
    pub failures: Arc<FailedLookups>,
    /// The directory with the agent's socket.
    socket_dir: Arc<PathBuf>,
    engine_networks: Arc<EngineNetworks>,
}

/// How to answer a query.
pub enum Reply {
    Ready(Vec<u8>),
    /// The query of this client has to be forwarded.
    Forwarded(PendingForward, Option<Granter>, IpAddr),
    /// The servers have to execute a prepared query.
    Failover(Box<FailoverQuery>),
}

impl Responder {
    pub fn new(state: StateWatch, forwarder: Forwarder, socket_dir: &Path) -> Self {
        let socket_dir = Arc::new(socket_dir.to_owned());
        Self {
            state,
            seeds: Arc::default(),
            queries: Arc::default(),
            forwarder,
            failures: Arc::default(),
            socket_dir,
            engine_networks: Arc::default(),
        }
    }

    /// Whether a query to the address `listener` gets any response. The overlay address is for workloads and nodes, although any
    /// neighbour can route to it. Other addresses are the operator's choice.
    pub fn admits(&self, state: &ResolverState, listener: IpAddr, client: IpAddr) -> bool {
        state.admits(listener, client) || self.engine_networks.contains(client)
    }

    /// Counts this many queries, and returns the data to answer them from.
    pub fn state_for(&self, queries: usize) -> Option<Arc<ResolverState>> {
        self.queries.fetch_add(queries as u64, Ordering::Relaxed);
        self.state.borrow().clone()
    }

    pub fn stats(&self) -> Stats {
        Stats { queries: self.queries.load(Ordering::Relaxed), ..self.forwarder.stats() }
    }

    pub fn seed(&self) -> u64 {
        self.seeds.next()
    }

    /// `None` if the request gets no response.
    pub fn reply(
        &self,
        state: Option<&ResolverState>,
        request: &[u8],
        client: IpAddr,
        transport: Transport,
    ) -> Option<Reply> {
        // A supervisor passes on the responses that its task has got from other nameservers.
        if request.get(2).is_some_and(|flags| flags & 0x80 != 0) && is_supervisor(client) {
            self.failures.on_report(client, request);
            return None;
        }
        let Some(state) = state else { return dns::unavailable(request).map(Reply::Ready) };
        let reply = self.decide(state, request, client, transport)?;
        if let Reply::Ready(response) = &reply
            && state.has_names
        {
            self.failures.on_response(client, response);
        }
        Some(reply)
    }

    fn decide(&self, state: &ResolverState, request: &[u8], client: IpAddr, transport: Transport) -> Option<Reply> {
        let own_zone = state.namespace_of(client).map(|namespace| state.zone.seen_from(namespace));
        let zone = own_zone.as_ref().unwrap_or(&state.zone);
        let client = client.to_canonical();
        // The cache is behind this check, so nobody else learns what is in it.
        let is_recursive = state.is_recursive_for(client);
        let forward = |query, upstream| match self.forwarder.forward(query, upstream, client, transport) {
            Forwarded::Ready(response) => Some(Reply::Ready(granted(response, state.granter(client)))),
            Forwarded::Pending(pending) => {
                Some(Reply::Forwarded(pending.with_timeout(state.upstream_timeout), state.granter(client), client))
            }
        };
        if is_recursive && let Some(query) = ForwardedQuery::external(request, zone) {
            if let Some(response) = dns::respond_to_short_name(request, zone, client, transport, self.seed()) {
                return Some(Reply::Ready(response));
            }
            return forward(query, Upstream::Recursors(&state.recursors));
        }
        let answer = if state.has_names {
            dns::respond(request, zone, transport, self.seed())?
        } else {
            dns::unavailable(request)?
        };
        if let Some(name) = zone.failover_query(request, &answer)
            && let Some(_permit) = self.forwarder.acquire_failover(client)
        {
            let request = request.to_vec();
            let socket_dir = Arc::clone(&self.socket_dir);
            let zone = zone.clone();
            let query = FailoverQuery { request, fallback: answer, name, zone, socket_dir, _permit };
            return Some(Reply::Failover(Box::new(query)));
        }
        if !state.consul.is_empty()
            && let Some(query) = ForwardedQuery::consul_fallback(request, &answer, zone)
        {
            return forward(query, Upstream::Consul(&state.consul));
        }
        if is_recursive && let Some(query) = ForwardedQuery::alias_target(request, &answer, zone, transport) {
            return forward(query, Upstream::Recursors(&state.recursors));
        }
        Some(Reply::Ready(answer))
    }

    pub async fn finish(&self, reply: Reply, transport: Transport) -> Vec<u8> {
        match reply {
            Reply::Ready(response) => response,
            Reply::Forwarded(pending, granter, client) => {
                let response = pending.answer(transport, self.seed() as u16).await;
                self.failures.on_response(client, &response);
                granted(response, granter)
            }
            Reply::Failover(pending) => pending.answer(transport, self.seed()).await,
        }
    }
}

/// The response, once its client may reach the addresses in it.
fn granted(response: Vec<u8>, granter: Option<Granter>) -> Vec<u8> {
    if let Some(granter) = granter {
        granter.on_response(&response);
    }
    response
}

/// Generates unpredictable seeds by hashing a counter with the process's random keys.
#[derive(Default)]
struct Seeds {
    counter: AtomicU64,
    keys: RandomState,
}

impl Seeds {
    fn next(&self) -> u64 {
        self.keys.hash_one(self.counter.fetch_add(1, Ordering::Relaxed))
    }
}
