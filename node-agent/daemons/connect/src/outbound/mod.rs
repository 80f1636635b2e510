//! The caller's side of the mesh: finds out where a connection is to go, and tries instances until one accepts it.
//!
//! ```text
//! serve_redirected: original destination ─> service or instance ─┐
//!                                                                ├─> candidates ─> dial each ─> relay
//! serve_upstream:   the listener's service ──────────────────────┘
//! ```

mod balancer;
mod client;
mod dialer;
mod error;
mod pool;
mod route;
pub(crate) mod wake;

pub use balancer::weighted_order;
pub use client::Client;
pub use dialer::{Dialer, OutboundConnection, Upstream};
pub use error::DialError;
pub use pool::{Lease, PoolKey, ReturnTo};

use crate::counters::{Counter, Edge};
use crate::gateway::Forward;
use crate::http;
use crate::net::{self, Netns, socket};
use crate::protocol::{Mode, ProxyOptions};
use crate::stats::{ConnectionOutcome, Side};
use crate::tables::{Destination, ServiceEntry, Tables};
use crate::tunnel;
use crate::worker::{Accepted, Activity, Connection, Listener, Worker};
use bpf_loader::Redirected;
use dialer::{Attempt, Origin};
use ingress::embed::Io;
use ingress::log_failure;
use ingress::open_requests::OpenConnection;
use ingress::waiting::Waiter;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use traffic::Transport;

/// How many instances are tried before the client's connection fails.
pub const ATTEMPTS_MAX: usize = 3;
/// How long a connection waits for its destination to become known. The kernel may learn of an instance a moment before
/// this process does.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(1);

/// An allocation or process on whose behalf connections are made.
pub struct Caller {
    /// The services as which it may connect. [`Dialer::identity`] chooses one for each destination.
    pub identities: Arc<[Arc<str>]>,
    /// Its own address, which is known only for redirected connections.
    pub address: Option<IpAddr>,
    /// If set, only instances in this datacenter are used.
    pub datacenter: Option<String>,
    pub settings: ProxyOptions,
    pub netns: Arc<Netns>,
    /// Whether it has connected to a listener that its job declares, as opposed to being redirected by the kernel.
    pub is_explicit: bool,
    pub(crate) id: u64,
}

impl Caller {
    /// A number that tells the callers of one worker apart.
    pub fn id(&self) -> u64 {
        self.id
    }
}

/// What the original destination of a redirected connection stands for.
enum Resolved {
    /// A service's VIP, with the instance that the kernel has chosen, if this process knows that instance.
    Service(Arc<ServiceEntry>, Option<Arc<Destination>>),
    /// The address of one instance, so that there is no other to try.
    Instance(Arc<Destination>),
}

/// A client's connection on its way to an instance.
struct Call<'a> {
    worker: &'a Worker,
    caller: &'a Caller,
    service: Arc<str>,
    origin: Origin,
    /// `None` if the client has connected to a listener that its job declares.
    redirect: Option<&'a Redirected>,
}

/// The result of a call that an instance has accepted.
struct Connected {
    upstream: OutboundConnection,
    counter: Arc<Counter>,
    /// The identity as which the caller has connected.
    source: Arc<str>,
    destination: Arc<Destination>,
}

/// Connects the client of an upstream that its job declares to an instance of `service`.
pub async fn serve_upstream(worker: &Worker, accepted: Accepted<'_>, service: &str) {
    let Accepted { socket: client, listener, connection, .. } = accepted;
    let caller = worker.caller(listener, None);
    if let Some(route) = worker.http.route(&caller, service, None) {
        return Box::pin(worker.http.serve_outbound(client, route)).await;
    }
    wait_if_sleeping(worker, &caller, service).await;
    let candidates = upstream_candidates(worker, &caller, service);
    let call = Call { worker, caller: &caller, service: service.into(), origin: Origin::default(), redirect: None };
    call.serve(Client::Connected(client), connection, candidates).await;
}

/// Like [`serve_upstream`], for a client whose TLS an ingress gateway has terminated.
pub async fn serve_layered(worker: &Worker, caller: &Caller, service: &str, client: impl Io) {
    let call = Call { worker, caller, service: service.into(), origin: Origin::default(), redirect: None };
    wait_if_sleeping(worker, caller, service).await;
    let candidates = upstream_candidates(worker, caller, service);
    let Ok(Connected { upstream, counter, destination, .. }) = call.dial(candidates).await else { return };
    let _in_use = OpenConnection::to(destination.instance.address);
    match worker.dialer.stream(upstream) {
        Upstream::Plain(server) => http::relay(client, server, Some(&counter)).await,
        Upstream::Tunnel(server) => http::relay(client, server, Some(&counter)).await,
    }
}

/// Connects a client that the kernel has redirected here to its original destination.
pub async fn serve_redirected(
    worker: &Worker,
    client: Client,
    peer: SocketAddr,
    listener: &Arc<Listener>,
    connection: &Connection,
) {
    // Ask the kernel where the client wanted to go, and who it is.
    let Some(redirect) = client.redirect(&listener.netns) else { return client.refuse() };
    let caller: Rc<Caller> = worker.caller(listener, Some(&redirect));
    let original_destination = redirect.original_dst;
    let backend_port = redirect.backend.unwrap_or(original_destination).port();
    let origin = Origin { port: peer.port(), backend_port, is_ipv6: redirect.is_ipv6, ..Origin::default() };
    let call = |service: &Arc<str>| Call {
        worker,
        caller: &caller,
        service: Arc::clone(service),
        origin,
        redirect: Some(&redirect),
    };

    // Only a service's VIP leaves a choice of instances.
    let (entry, kernel_choice) = match resolve(worker, &redirect).await {
        Some(Resolved::Service(entry, kernel_choice)) => (entry, kernel_choice),
        Some(Resolved::Instance(instance)) => {
            return call(&instance.service).serve(client, connection, [instance]).await;
        }
        // A call without candidates counts the failure, and refuses the client.
        None => return call(&Arc::default()).serve(client, connection, []).await,
    };

    // An HTTP service is balanced request by request. A port that the instance does not list, for which the kernel
    // has chosen its entry for every port, may speak anything and stays plain TCP.
    let is_unlisted_port = kernel_choice.as_ref().is_some_and(|chosen| chosen.has_every_port());
    if !is_unlisted_port && let Some(route) = worker.http.route(&caller, &entry.name, Some(original_destination.port()))
    {
        let Some(client) = client.accept(&listener.netns, Some(&redirect)).await else { return };
        return Box::pin(worker.http.serve_outbound(client, route)).await;
    }

    // If the service is in another region, that region's gateway chooses the instance.
    let remote = worker.shared.tables.borrow().gateways.remote_endpoint(original_destination.into()).cloned();
    if let Some(remote) = remote {
        return call(&entry.name).serve(client, connection, [Arc::clone(&remote.destination)]).await;
    }

    let entry = wait_if_sleeping(worker, &caller, &entry.name).await.unwrap_or(entry);

    // Try the kernel's choice first, unless a service resolver applies: the kernel knows nothing of its subsets and
    // redirects. The alternatives are put in order lazily, because the first choice nearly always accepts.
    let first_choice = kernel_choice.filter(|_| is_unlisted_port || !redirect.needs_proxy);
    let alternatives = std::iter::once_with(|| {
        let at_port = at_vip_port(&entry, original_destination.port(), is_unlisted_port);
        weighted_candidates(worker, at_port.filter(|instance| is_alternative(instance, first_choice.as_ref())))
    });
    let candidates = first_choice.clone().into_iter().chain(alternatives.flatten());
    call(&entry.name).serve(client, connection, candidates).await;
}

/// Connects this gateway to an instance, on behalf of a `source` at another site.
pub async fn connect_on_behalf(
    worker: &Worker,
    source: &Arc<str>,
    destination: &Destination,
    call: &Forward,
) -> Result<(OutboundConnection, Transport), DialError> {
    let gateway = worker.shared.tables.borrow().gateways.identity.clone().ok_or(DialError::NoCertificate)?;
    // The real caller has neither a namespace nor settings on this node.
    let caller = Caller {
        identities: Arc::default(),
        address: None,
        datacenter: None,
        settings: ProxyOptions::default(),
        netns: Arc::clone(&worker.shared.host),
        is_explicit: false,
        id: 0,
    };
    let origin = Origin {
        port: 0,
        backend_port: call.port.unwrap_or_default(),
        is_ipv6: call.is_ipv6,
        needs_tunnel: call.is_http || worker.needs_engine(destination),
        is_http: call.is_http,
        is_pooled: call.is_pooled,
    };
    worker.dialer.connect(&Attempt { caller: &caller, source, destination, origin, as_gateway: Some(&gateway) }).await
}

/// Waits for an instance if the service is scaled to zero, and returns the service as it is then. After a timeout it
/// has no candidates, so the call fails like any other without an instance.
async fn wait_if_sleeping(worker: &Worker, caller: &Caller, service: &str) -> Option<Arc<ServiceEntry>> {
    let find = || worker.shared.tables.borrow().services.get(service).cloned();
    let name = Arc::clone(&find().filter(|entry| entry.service.wake_timeout.is_some())?.name);
    let waiter = Waiter { service: name, caller: worker.dialer.identity(caller, service) };
    Box::pin(wake::until_awake(worker.shared.tables.subscribe(), waiter, 0)).await;
    find()
}

/// Finds out what the original destination stands for, and waits a moment for new tables if it is unknown.
async fn resolve(worker: &Worker, redirect: &Redirected) -> Option<Resolved> {
    if let Some(resolved) = resolve_in(&worker.shared.tables.borrow(), redirect) {
        return Some(resolved);
    }
    let mut updates = worker.shared.tables.subscribe();
    let known = updates.wait_for(|tables| resolve_in(tables, redirect).is_some());
    match timeout(ROUTING_TIMEOUT, known).await {
        Ok(Ok(tables)) => resolve_in(&tables, redirect),
        Ok(Err(_)) | Err(_) => {
            log_failure!("found no service or instance at the original destination {}", redirect.original_dst);
            None
        }
    }
}

fn resolve_in(tables: &Tables, redirect: &Redirected) -> Option<Resolved> {
    let original_destination = SocketAddr::V4(redirect.original_dst);
    let backend = redirect.backend.map(SocketAddr::V4);
    let remote = tables.gateways.remote_endpoint(original_destination);
    let remote = remote.or_else(|| tables.gateways.remote_endpoint(backend?)).map(|remote| &remote.destination);

    // A service's VIP. It is worth waiting for new tables only if the kernel has chosen an instance that is unknown
    // here, and the service has no other one.
    if let Some(entry) = tables.services.at_vip(original_destination.ip()) {
        let kernel_choice = backend.and_then(|address| tables.services.instance_of(&entry.name, address)).or(remote);
        let has_others = entry.destinations.iter().any(|destination| destination.instance.weight > 0);
        let is_known = kernel_choice.is_some() || backend.is_none() || has_others;
        return is_known.then(|| Resolved::Service(Arc::clone(entry), kernel_choice.cloned()));
    }

    // One instance, in another region or in this one.
    if let Some(remote) = remote {
        return Some(Resolved::Instance(Arc::clone(remote)));
    }
    let address = backend?;
    if let Some(instance) = tables.services.instance_at(address) {
        return Some(Resolved::Instance(Arc::clone(instance)));
    }

    // Any other port of an allocation. If the port is a service's after all, its node knows that, and applies the
    // intentions.
    if redirect.needs_proxy {
        return None;
    }
    let (key, node) = tables.nodes.owner_of(address.ip())?;
    let mode = tables.settings.mode.max(Mode::Permissive);
    Some(Resolved::Instance(Arc::new(Destination::of_node(address, key, node, mode))))
}

/// The instances that a port of the service's VIP leads to.
///
/// These are the instances that declare the port. If none does, they are those that take every port, and if there are
/// none of those either, all instances.
fn at_vip_port(entry: &ServiceEntry, port: u16, is_unlisted_port: bool) -> impl Iterator<Item = &Arc<Destination>> {
    let mut serving = entry.destinations.iter().filter(|destination| destination.instance.weight > 0);
    let is_declared = !is_unlisted_port
        && serving.clone().any(|destination| has_vip_port(destination, port) && !destination.has_every_port());
    let wants_every_port =
        is_unlisted_port || (!is_declared && serving.any(|destination| destination.has_every_port()));
    entry.destinations.iter().filter(move |destination| {
        destination.has_every_port() == wants_every_port && (!is_declared || has_vip_port(destination, port))
    })
}

fn has_vip_port(destination: &Destination, port: u16) -> bool {
    let instance = &destination.instance;
    // A VIP port of 0 stands for the instance's own port.
    instance.vip_port.is_some_and(|vip_port| vip_port == port || (vip_port == 0 && instance.address.port() == port))
}

/// Whether the instance is worth trying after `first_choice` has failed.
fn is_alternative(destination: &Arc<Destination>, first_choice: Option<&Arc<Destination>>) -> bool {
    destination.instance.weight > 0 && first_choice.is_none_or(|first| !Arc::ptr_eq(first, destination))
}

/// The instances to try for an upstream that a job declares, in order.
fn upstream_candidates(worker: &Worker, caller: &Caller, service: &str) -> Vec<Arc<Destination>> {
    let tables = worker.shared.tables.borrow();

    // Prefer the upstream's own endpoints, unless all of them are reserved for callers that name another datacenter.
    if let Some(endpoints) = tables.upstreams.get(service)
        && endpoints.iter().any(|endpoint| !endpoint.named_only || is_in_datacenter(endpoint, caller))
    {
        return weighted_candidates(worker, endpoints.iter().filter(|endpoint| is_in_datacenter(endpoint, caller)));
    }

    // Instances without a sidecar port, such as terminating gateways, are reached through their nodes.
    let instances = tables.services.get(service).into_iter().flat_map(|entry| &entry.destinations);
    let serving = instances.filter(|destination| destination.instance.weight > 0 && !destination.has_every_port());
    weighted_candidates(worker, serving)
}

/// Whether the endpoint is in the datacenter that the caller names or, if it names none, is open to such callers.
fn is_in_datacenter(endpoint: &Destination, caller: &Caller) -> bool {
    match &caller.datacenter {
        Some(_) => endpoint.datacenter == caller.datacenter,
        None => !endpoint.named_only,
    }
}

/// Draws as many instances as may be tried, at random and by weight.
fn weighted_candidates<'a>(
    worker: &Worker,
    instances: impl Iterator<Item = &'a Arc<Destination>>,
) -> Vec<Arc<Destination>> {
    let order = weighted_order(instances, |destination| destination.instance.weight, worker.seed());
    order.into_iter().take(ATTEMPTS_MAX).cloned().collect()
}

impl Call<'_> {
    /// Connects the client to the first candidate that accepts, and relays until the connection ends.
    async fn serve(
        self,
        client: Client,
        connection: &Connection,
        candidates: impl IntoIterator<Item = Arc<Destination>>,
    ) {
        let Connected { upstream, counter, source, destination } = match self.dial(candidates).await {
            Ok(connected) => connected,
            Err(error) => return client.fail(&error),
        };
        let Some(client) = client.accept(&self.caller.netns, self.redirect).await else {
            return self.abandon(upstream).await;
        };

        // A connection from the node's own network may only be waiting in the ingress's pool.
        let is_of_node = Arc::ptr_eq(&self.caller.netns, &self.worker.shared.host);
        let _in_use = (!is_of_node).then(|| OpenConnection::to(destination.instance.address));

        // As without the mesh, a redirected connection is ended when its instance leaves the service. The `Local` arm
        // below is the exception.
        let ends_with_instance = !self.caller.is_explicit && !destination.service.is_empty();
        let activity =
            if ends_with_instance { Activity::Connected { destination, was_missing: false } } else { Activity::Busy };
        match upstream {
            OutboundConnection::Plain(server) => {
                connection.set(activity, None);
                net::relay(client, server, Some(&counter)).await;
            }
            // This task is also the inbound side, so it has to end if intentions come to deny it.
            OutboundConnection::Local(server, instance) => {
                let admitted = Activity::Admitted { source, protection: instance.protection };
                connection.set(admitted, Some(&instance.netns));
                net::relay(client, server, Some(&counter)).await;
            }
            OutboundConnection::Tunnel(mut lease) => {
                connection.set(activity, None);
                tunnel::relay(client, &mut lease.tunnel, Some(&counter)).await;
                lease.tunnel.settle().await;
                self.worker.dialer.pool.put(lease);
            }
        }
    }

    /// Resets the instance's connection, whose client has gone away.
    async fn abandon(&self, upstream: OutboundConnection) {
        match upstream {
            OutboundConnection::Plain(server) | OutboundConnection::Local(server, _) => socket::reset_on_close(&server),
            // Ending the tunnel's connection without a FIN resets it.
            OutboundConnection::Tunnel(mut lease) => {
                lease.tunnel.settle().await;
                self.worker.dialer.pool.put(lease);
            }
        }
    }

    /// Tries the candidates in order. Each attempt is counted for its instance, and the outcome for the pair of
    /// services.
    async fn dial(&self, candidates: impl IntoIterator<Item = Arc<Destination>>) -> Result<Connected, DialError> {
        let Self { worker, caller, service, origin, .. } = self;
        let mut last_source = None;
        let mut last_error = DialError::NoInstance;
        for destination in candidates.into_iter().take(ATTEMPTS_MAX) {
            // The caller's identity depends on the instance, because a resolver may lead to another service.
            let source = &*last_source.insert(worker.dialer.identity(caller, &destination.identity));
            let origin = Origin {
                needs_tunnel: worker.needs_engine(&destination),
                is_pooled: **source == *model::INGRESS_IDENTITY,
                ..*origin
            };
            let attempt = Attempt { caller, source, destination: &destination, origin, as_gateway: None };
            let instance = Some(attempt.address());
            let began = Instant::now();
            match worker.dialer.connect(&attempt).await {
                Ok((upstream, transport)) => {
                    let counter = self.counter(source, instance, transport);
                    counter.on_established(began);
                    self.record(source, ConnectionOutcome::Connected);
                    let source = Arc::clone(source);
                    return Ok(Connected { upstream, counter, source, destination: Arc::clone(&destination) });
                }
                // Every other instance would apply the same intentions.
                Err(error) if error.is_denied() => {
                    self.counter(source, instance, Transport::Unknown).on_denied();
                    self.record(source, ConnectionOutcome::Denied);
                    return Err(error);
                }
                Err(error) => last_error = error,
            }
            log_failure!("failed to connect `{source}` to an instance of `{service}`: {last_error}");

            // A missing certificate is this node's fault. It is not held against the instance, and no other would help.
            if matches!(last_error, DialError::NoCertificate) {
                self.counter(source, None, Transport::Unknown).on_failed();
                break;
            }
            self.counter(source, instance, Transport::Unknown).on_failed();
        }

        let source = last_source.unwrap_or_else(|| self.on_no_candidate());
        self.record(&source, ConnectionOutcome::Failed(last_error.to_string()));
        Err(last_error)
    }

    /// Counts and logs a call for which there was no instance to try. Returns the identity that it is counted under.
    fn on_no_candidate(&self) -> Arc<str> {
        let source = self.worker.dialer.identity(self.caller, &self.service);
        // Without a service, `resolve` has already logged the unknown destination.
        if !self.service.is_empty() {
            log_failure!("failed to connect `{source}` to `{}`: {}", self.service, DialError::NoInstance);
        }
        self.counter(&source, None, Transport::Unknown).on_no_instance();
        source
    }

    fn record(&self, source: &str, outcome: ConnectionOutcome) {
        self.worker.shared.stats.record(source, &self.service, Side::Outbound, outcome);
    }

    fn counter(&self, source: &Arc<str>, instance: Option<SocketAddr>, transport: Transport) -> Arc<Counter> {
        let edge = Edge { source: Arc::clone(source), destination: Arc::clone(&self.service), instance, transport };
        self.worker.counters().counter(edge)
    }
}
