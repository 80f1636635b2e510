//! The caller's side: finds out where a connection is to go, and tries instances until one accepts it.

mod balancer;
mod dialer;
mod error;
mod pool;
mod route;

pub use balancer::weighted_order;
pub use dialer::{Dialer, Link, Upstream};
pub use error::DialError;
pub use pool::{Home, Lease, PoolKey};

use crate::counters::{Counter, Edge};
use crate::gateway::Forward;
use crate::http;
use crate::net::{self, Netns, socket};
use crate::protocol::{Mode, ProxyOptions};
use crate::stats::Outcome;
use crate::tables::{Destination, ServiceEntry, Tables};
use crate::tunnel;
use crate::worker::{Accepted, Activity, Connection, Worker};
use bpf_loader::Steered;
use dialer::{Attempt, Origin};
use ingress::embed::Io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::time::timeout;
use traffic::Transport;

/// Instances to try before the client is refused.
pub const ATTEMPTS_MAX: usize = 3;
/// The kernel may learn of an instance a moment before this process does.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(1);

/// On whose behalf connections are made.
pub struct Caller {
    pub identities: Arc<[Arc<str>]>,
    /// Known for steered connections.
    pub address: Option<IpAddr>,
    /// Only instances there are used.
    pub datacenter: Option<String>,
    pub settings: ProxyOptions,
    pub netns: Arc<Netns>,
    /// Whether it has connected to a listener that its job declares, and was not steered.
    pub is_explicit: bool,
    pub(crate) id: u64,
}

impl Caller {
    /// Differs between the callers of a worker.
    pub fn id(&self) -> u64 {
        self.id
    }
}

/// Where a steered connection goes.
enum Resolved {
    /// To a VIP, with the instance that the kernel has chosen.
    Service(Arc<ServiceEntry>, Option<Arc<Destination>>),
    Instance(Arc<Destination>),
}

/// A client's connection on its way to an instance.
struct Call<'a> {
    worker: &'a Worker,
    caller: &'a Caller,
    service: Arc<str>,
    origin: Origin,
}

/// Connects a client to the upstream of its listener.
pub async fn serve_upstream(worker: &Worker, accepted: Accepted<'_>, destination: &str) {
    let Accepted { socket: client, listener, connection, .. } = accepted;
    let (caller, service) = (worker.caller(listener, None), Arc::from(destination));
    if worker.http.routes(&caller, destination) {
        return Box::pin(worker.http.serve_outbound(client, caller, service, None)).await;
    }
    let order = upstream_instances(worker, &caller, destination);
    Call { worker, caller: &caller, service, origin: Origin::default() }.serve(client, connection, order).await;
}

/// Like [`serve_upstream`], for a gateway's client with TLS.
pub async fn serve_layered(worker: &Worker, caller: &Caller, destination: &str, client: impl Io) {
    let call = Call { worker, caller, service: destination.into(), origin: Origin::default() };
    let Some((link, counter, ..)) = call.dial(upstream_instances(worker, caller, destination)).await else { return };
    match worker.dialer.stream(link) {
        Upstream::Plain(server) => http::relay(client, server, Some(&counter)).await,
        Upstream::Tunnel(server) => http::relay(client, server, Some(&counter)).await,
    }
}

/// Connects a client to what it has dialled before the kernel steered it here.
pub async fn serve_steered(worker: &Worker, accepted: Accepted<'_>) {
    let Accepted { socket: client, peer, listener, connection } = accepted;
    let Some(Ok(Some(steered))) = listener.netns.steering().map(|steering| steering.steered(client.as_fd())) else {
        return socket::reset_on_close(&client);
    };
    let caller: Rc<Caller> = worker.caller(listener, Some(&steered));
    let backend_port = steered.backend.unwrap_or(steered.dialled).port();
    let origin = Origin { port: peer.port(), backend_port, is_ipv6: steered.is_ipv6, ..Origin::default() };
    let call = |service: &Arc<str>| Call { worker, caller: &caller, service: Arc::clone(service), origin };
    let (entry, chosen) = match resolve(worker, &steered).await {
        Some(Resolved::Service(entry, chosen)) => (entry, chosen),
        Some(Resolved::Instance(instance)) => {
            return call(&instance.service).serve(client, connection, [instance]).await;
        }
        None => return call(&Arc::default()).serve(client, connection, []).await,
    };
    let is_other_port = chosen.as_ref().is_some_and(|chosen| chosen.has_every_port());
    if !is_other_port && worker.http.routes(&caller, &entry.name) {
        let (service, port) = (Arc::clone(&entry.name), Some(steered.dialled.port()));
        return Box::pin(worker.http.serve_outbound(client, Rc::clone(&caller), service, port)).await;
    }
    let stand_in = worker.shared.tables.borrow().gateways.stand_in(steered.dialled.into()).cloned();
    if let Some(stand_in) = stand_in {
        return call(&entry.name).serve(client, connection, [Arc::clone(&stand_in.destination)]).await;
    }
    // The kernel knows nothing of a resolver's subsets and redirects.
    let chosen = chosen.filter(|_| is_other_port || !steered.is_routed);
    let is_alternative = |one: &&Arc<Destination>| {
        let is_chosen = chosen.as_ref().is_some_and(|chosen| Arc::ptr_eq(chosen, one));
        one.instance.weight > 0 && !is_chosen
    };
    let candidates = || at_vip_port(&entry, steered.dialled.port(), is_other_port).filter(is_alternative);
    let others = std::iter::once_with(|| in_order(worker, candidates()));
    call(&entry.name).serve(client, connection, chosen.clone().into_iter().chain(others.flatten())).await;
}

/// The instances that a port of the service's virtual address leads to. If none has that port, all do.
fn at_vip_port(entry: &ServiceEntry, port: u16, is_other_port: bool) -> impl Iterator<Item = &Arc<Destination>> {
    let has_port = move |one: &Destination| {
        one.instance.vip_port.is_some_and(|own| own == port || (own == 0 && one.instance.address.port() == port))
    };
    let serving = || entry.destinations.iter().filter(|one| one.instance.weight > 0);
    let is_listed = !is_other_port && serving().any(|one| has_port(one) && !one.has_every_port());
    let takes_all = is_other_port || (!is_listed && serving().any(|one| one.has_every_port()));
    entry.destinations.iter().filter(move |one| one.has_every_port() == takes_all && (!is_listed || has_port(one)))
}

/// Connects this gateway to an instance, on behalf of a source at another site.
pub async fn connect_for(
    worker: &Worker,
    source: &Arc<str>,
    destination: &Destination,
    call: &Forward,
) -> Result<(Link, Transport), DialError> {
    let gateway = worker.shared.tables.borrow().gateways.identity.clone().ok_or(DialError::NoCertificate)?;
    let caller = Caller {
        identities: Arc::default(),
        address: None,
        datacenter: None,
        settings: ProxyOptions::default(),
        netns: Arc::clone(&worker.shared.host),
        is_explicit: false,
        id: 0,
    };
    let Forward { is_ipv6, is_http, is_pooled, .. } = *call;
    let (backend_port, needs_tunnel) = (call.port.unwrap_or_default(), is_http || worker.needs_engine(destination));
    let origin = Origin { port: 0, backend_port, is_ipv6, needs_tunnel, is_http, is_pooled };
    worker.dialer.connect(&Attempt { caller: &caller, source, destination, origin, voucher: Some(&gateway) }).await
}

/// The instances to try for an explicit upstream.
fn upstream_instances(worker: &Worker, caller: &Caller, service: &str) -> Vec<Arc<Destination>> {
    let tables = worker.shared.tables.borrow();
    let is_wanted = |one: &&Arc<Destination>| match &caller.datacenter {
        Some(_) => one.datacenter == caller.datacenter,
        None => !one.named_only,
    };
    let applies = |one: &Arc<Destination>| !one.named_only || is_wanted(&one);
    if let Some(endpoints) = tables.upstreams.get(service).filter(|endpoints| endpoints.iter().any(applies)) {
        return in_order(worker, endpoints.iter().filter(is_wanted));
    }
    // Those without a sidecar port, such as terminating gateways, are reached through their nodes.
    let instances = tables.services.get(service).into_iter().flat_map(|entry| &entry.destinations);
    in_order(worker, instances.filter(|one| one.instance.weight > 0 && !one.has_every_port()))
}

async fn resolve(worker: &Worker, steered: &Steered) -> Option<Resolved> {
    let found = look_up(&worker.shared.tables.borrow(), steered);
    if found.is_some() {
        return found;
    }
    let mut updates = worker.shared.tables.subscribe();
    let tables = timeout(ROUTING_TIMEOUT, updates.wait_for(|tables| look_up(tables, steered).is_some())).await;
    let tables = tables.ok()?.ok()?;
    look_up(&tables, steered)
}

fn look_up(tables: &Tables, steered: &Steered) -> Option<Resolved> {
    let backend = steered.backend.map(SocketAddr::V4);
    let stand_in = [steered.dialled.into()].into_iter().chain(backend).find_map(|at| tables.gateways.stand_in(at));
    let stand_in = stand_in.map(|stand_in| &stand_in.destination);
    if let Some(entry) = tables.services.at_vip(IpAddr::V4(*steered.dialled.ip())) {
        let listed = backend.and_then(|address| tables.services.instance_of(&entry.name, address)).or(stand_in);
        let has_others = entry.destinations.iter().any(|one| one.instance.weight > 0);
        let is_known = listed.is_some() || backend.is_none() || has_others;
        return is_known.then(|| Resolved::Service(Arc::clone(entry), listed.cloned()));
    }
    if let Some(stand_in) = stand_in {
        return Some(Resolved::Instance(Arc::clone(stand_in)));
    }
    let address = backend?;
    if let Some(listed) = tables.services.instance_at(address) {
        return Some(Resolved::Instance(Arc::clone(listed)));
    }
    // If the port is a service's after all, its node knows that, and applies the intentions.
    let (key, node) = tables.nodes.owner_of(address.ip()).filter(|_| !steered.is_routed)?;
    let mode = tables.settings.mode.max(Mode::Permissive);
    Some(Resolved::Instance(Arc::new(Destination::of_node(address, key, node, mode))))
}

fn in_order<'a>(worker: &Worker, instances: impl Iterator<Item = &'a Arc<Destination>>) -> Vec<Arc<Destination>> {
    let order = balancer::weighted_order(instances, |one| one.instance.weight, worker.seed());
    order.into_iter().take(ATTEMPTS_MAX).cloned().collect()
}

impl Call<'_> {
    async fn serve(
        self,
        client: TcpStream,
        connection: &Connection,
        order: impl IntoIterator<Item = Arc<Destination>>,
    ) {
        let Some((link, counter, source, destination)) = self.dial(order).await else {
            return socket::reset_on_close(&client);
        };
        let is_listed = !self.caller.is_explicit && !destination.service.is_empty();
        let activity = if is_listed { Activity::Connected { destination, was_missing: false } } else { Activity::Busy };
        match link {
            Link::Plain(server) => {
                connection.set(activity, None);
                net::relay(client, server, Some(&counter)).await;
            }
            Link::Local(server, instance) => {
                let admitted = Activity::Admitted { source, protection: instance.protection };
                connection.set(admitted, Some(&instance.netns));
                net::relay(client, server, Some(&counter)).await;
            }
            Link::Tunnel(mut lease) => {
                connection.set(activity, None);
                tunnel::relay(client, &mut lease.tunnel, Some(&counter)).await;
                lease.tunnel.settle().await;
                self.worker.dialer.pool.put(lease);
            }
        }
    }

    /// Counts each attempt for its instance, and the outcome for the pair of services.
    async fn dial(
        &self,
        order: impl IntoIterator<Item = Arc<Destination>>,
    ) -> Option<(Link, Arc<Counter>, Arc<str>, Arc<Destination>)> {
        let Self { worker, caller, service, origin } = self;
        let (mut source, mut last_error) = (None, DialError::NoInstance);
        let record = |source: &str, outcome| worker.shared.stats.record(source, service, true, outcome);
        for destination in order.into_iter().take(ATTEMPTS_MAX) {
            let source = &*source.insert(worker.dialer.identity(caller, &destination.identity));
            let needs_tunnel = worker.needs_engine(&destination);
            let origin = Origin { needs_tunnel, is_pooled: **source == *model::INGRESS_IDENTITY, ..*origin };
            let attempt = Attempt { caller, source, destination: &destination, origin, voucher: None };
            let (instance, began) = (Some(attempt.address()), Instant::now());
            match worker.dialer.connect(&attempt).await {
                Ok((link, transport)) => {
                    let counter = self.counter(source, instance, transport);
                    counter.on_established(began);
                    record(source, Outcome::Connected);
                    return Some((link, counter, Arc::clone(source), Arc::clone(&destination)));
                }
                Err(error) if error.is_denied() => {
                    self.counter(source, instance, Transport::Unknown).counts.lock().denied += 1;
                    record(source, Outcome::Denied);
                    return None;
                }
                Err(error) => last_error = error,
            }
            let instance = instance.filter(|_| !matches!(last_error, DialError::NoCertificate));
            self.counter(source, instance, Transport::Unknown).counts.lock().failed += 1;
            if instance.is_none() {
                break;
            }
        }
        let source = source.unwrap_or_else(|| {
            let source = worker.dialer.identity(caller, service);
            self.counter(&source, None, Transport::Unknown).counts.lock().no_instance += 1;
            source
        });
        record(&source, Outcome::Failed(last_error.to_string()));
        None
    }

    fn counter(&self, source: &Arc<str>, instance: Option<SocketAddr>, transport: Transport) -> Arc<Counter> {
        let (source, destination) = (Arc::clone(source), Arc::clone(&self.service));
        self.worker.counters().counter(Edge { source, destination, instance, transport })
    }
}
