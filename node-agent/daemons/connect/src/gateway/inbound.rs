//! A gateway's side of the connections that reach it. Those from its own network go on to another site, and those from
//! other sites go on to an instance.

use crate::counters::{Counter, Edge};
use crate::gateway::forward::Forward;
use crate::gateway::group::Path;
use crate::gateway::outbound::connect_to_peer_gateway;
use crate::gateway::peer::Peer;
use crate::gateway::protocol::Site;
use crate::outbound::{self, ATTEMPTS_MAX, OutboundConnection};
use crate::protocol::Mode;
use crate::stats::{ConnectionOutcome, Side};
use crate::tables::{Destination, IntentionVerdict, Protection, Tables, at_port};
use crate::tls::Identity;
use crate::tunnel::{self, Answer, Frame, Parked, Tunnel};
use crate::worker::{Activity, Connection, Worker};
use ingress::log_failure;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use tokio::sync::OwnedSemaphorePermit;
use traffic::{MeshRefusal, Transport};

/// A tunnel in which another site's gateway begins connections, on its way to the worker that will serve it.
pub struct PeerTunnel {
    pub tunnel: Parked,
    pub peer: Arc<Peer>,
    pub path: Arc<Path>,
    /// The certificate and CAs that the tunnel was made with.
    pub own: Arc<Identity>,
    /// Counts the tunnel against [`Peer::tunnels`].
    pub permit: OwnedSemaphorePermit,
}

/// The export that an open connection from another region depends on.
pub struct ExportedConnection {
    region: String,
    service: String,
    instance: SocketAddr,
    /// Whether the instance was missing from the export at the previous check.
    was_missing: bool,
}

/// A connection that the next gateway, or the instance, has accepted.
struct NextHop {
    upstream: OutboundConnection,
    /// The caller's identity.
    source: Arc<str>,
    /// Set for a caller from another region. Within a region, the caller's own node counts the connection.
    counter: Option<Arc<Counter>>,
    export: Option<ExportedConnection>,
}

/// Passes one connection from a node of this network on to another site.
pub async fn serve_local(worker: &Worker, tunnel: &mut Tunnel, mut call: Forward, connection: &Connection) {
    // The forwarded identity comes from the tunnel's certificate, whatever the frame claims.
    let source = Arc::clone(&tunnel.peer.identity);
    call.caller = source.to_string();
    let next_hop = match call.site.take() {
        Some(site) => match connect_to_peer_gateway(&worker.dialer, &site, &call).await {
            Ok(lease) => Ok(NextHop::uncounted(OutboundConnection::Tunnel(lease), source)),
            Err(error) => Err(error.answer()),
        },
        None => {
            log_failure!("refused a call from `{source}`: it names no site for this gateway to pass it to");
            Err(Answer::WrongTarget)
        }
    };
    answer_and_relay(worker, tunnel, next_hop, connection).await;
}

/// Serves the connections of another site's tunnel, one after another, until the tunnel is closed.
pub async fn serve_peer(worker: &Worker, served: PeerTunnel, connection: &Connection) {
    let PeerTunnel { tunnel, peer, path, own, permit: _permit } = served;
    let Some(mut tunnel) = tunnel.resume(&peer.meter) else { return };
    tunnel.fail_when(Arc::clone(&peer.group).lost(path, false));
    while tunnel.is_reusable() && !worker.shared.is_replaced() {
        // Wait for the next call.
        connection.set(Activity::IdlePeerTunnel { peer: Arc::clone(&peer), own: Arc::clone(&own) }, None);
        let json = match tunnel.next_frame().await {
            Ok(Frame::Forward(json)) => json,
            Ok(_) => return log_failure!("closed a tunnel from {}: its frame cannot begin a call", peer.site),
            // The peer has closed its idle tunnel. The tunnel itself logs any other error.
            Err(_) => return,
        };
        connection.set(Activity::Busy, None);

        // Trust may have ended since the handshake. Closing makes the peer try a new tunnel, which is checked afresh.
        let is_still_trusted = peer.is_current(&own)
            && SystemTime::now() <= tunnel.peer.valid_until
            && peer.is_gateway(&worker.shared.tables(), &tunnel.peer.identity);
        if !is_still_trusted {
            return log_failure!("closed a tunnel from {}: it was made with outdated certificates", peer.site);
        }

        let Some(call) = Forward::decode(&json) else { return };
        let next_hop = Box::pin(admit(worker, &peer.site, &call)).await;
        peer.inbound.lock().record(answer_for(&next_hop));
        answer_and_relay(worker, &mut tunnel, next_hop, connection).await;
    }
}

/// Checks a call from another site, and connects it to an instance.
async fn admit(worker: &Worker, from: &Site, call: &Forward) -> Result<NextHop, Answer> {
    let Some(source) = call.caller_from(from).map(Arc::<str>::from) else {
        log_failure!("refused a call from {from}: it forwards an identity that it may not use");
        return Err(Answer::ForgedSource);
    };
    // A gateway is no transit: another site cannot have it pass a call on to a third one.
    if call.site.is_some() {
        log_failure!("refused a call from {from}: it asks to be passed on to another site");
        return Err(Answer::WrongTarget);
    }
    match from {
        Site::Region(region) => admit_from_region(worker, region, source, call).await,
        Site::Network(_) => admit_from_network(worker, source, call).await,
    }
}

/// Connects a call from another network of this region. The caller's node has chosen the instance.
async fn admit_from_network(worker: &Worker, source: Arc<str>, call: &Forward) -> Result<NextHop, Answer> {
    let destination = requested_instance(&worker.shared.tables(), &source, call)?;
    let (upstream, _) = connect_to_instance(worker, &source, &destination, call).await?;
    Ok(NextHop::uncounted(upstream, source))
}

/// The instance that a call from another network names, which must be in this gateway's network.
fn requested_instance(tables: &Tables, source: &str, call: &Forward) -> Result<Destination, Answer> {
    let Some(address) = call.instance else {
        log_failure!("refused a call from `{source}` in another network: it names no instance");
        return Err(Answer::WrongTarget);
    };
    let Some((key, node)) = tables.nodes.owner_of(address.ip()) else {
        log_failure!("refused a call from `{source}`: this gateway knows no node that has {address}");
        return Err(Answer::NotReady);
    };
    if node.network != tables.settings.network {
        log_failure!("refused a call from `{source}`: {address} is not in this gateway's network");
        return Err(Answer::WrongTarget);
    }
    // Strict mode rules out plain TCP, which would lose the caller's identity.
    let service = Arc::<str>::from(call.service.as_str());
    Ok(Destination {
        identity: Arc::clone(&service),
        service,
        ..Destination::of_node(address, key, node, Mode::Strict)
    })
}

/// Connects a call from another region. That region knows only the service, so this gateway chooses the instance,
/// retries, and counts the connection.
async fn admit_from_region(worker: &Worker, region: &str, source: Arc<str>, call: &Forward) -> Result<NextHop, Answer> {
    let tables = worker.shared.tables();
    let service = &call.service;
    let Some(export) = tables.gateways.export_to(region, service) else {
        worker.shared.refusals.lock().record(
            &source,
            service,
            MeshRefusal::Denied,
            None,
            "not exported to that region",
        );
        return Err(Answer::NotExported);
    };
    let counter_for = |instance, transport| {
        let edge = Edge { source: Arc::clone(&source), destination: Arc::clone(&export.name), instance, transport };
        worker.counters().counter(edge)
    };

    let mut last_answer = Answer::NoInstance;
    for destination in export.order(&tables, call, worker.seed()).into_iter().take(ATTEMPTS_MAX) {
        let listed_address = destination.instance.address;
        let instance = Some(at_port(listed_address, call.port.unwrap_or_default()));
        let began = Instant::now();
        let connected = match authorize_external(worker, &tables, &source, &destination) {
            Ok(()) => connect_to_instance(worker, &source, &destination, call).await,
            Err(denied) => Err(denied),
        };
        match connected {
            Ok((upstream, transport)) => {
                let counter = counter_for(instance, transport);
                counter.on_established(began);
                let export = Some(ExportedConnection {
                    region: region.to_owned(),
                    service: service.clone(),
                    instance: listed_address,
                    was_missing: false,
                });
                return Ok(NextHop { upstream, source: Arc::clone(&source), counter: Some(counter), export });
            }
            // Every other instance would apply the same intentions.
            Err(Answer::Denied) => {
                counter_for(instance, Transport::Unknown).on_denied();
                return Err(Answer::Denied);
            }
            Err(answer) => {
                counter_for(instance, Transport::Unknown).on_failed();
                last_answer = answer;
            }
        }
    }
    if last_answer == Answer::NoInstance {
        log_failure!("failed to connect `{source}` to the exported service `{service}`: it has no healthy instance");
        counter_for(None, Transport::Unknown).on_no_instance();
    }
    Err(last_answer)
}

/// Applies the intentions for an instance outside the cluster, which has no node that would do so.
fn authorize_external(worker: &Worker, tables: &Tables, source: &str, to: &Destination) -> Result<(), Answer> {
    let is_external = to.instance.node.is_empty();
    let protection =
        Protection { service: Arc::clone(&to.service), closed_as: None, enforce: true, admits_infrastructure: false };
    if is_external && tables.verdict(source, &protection) == IntentionVerdict::Deny {
        worker.shared.refusals.lock().record(source, &to.service, MeshRefusal::Denied, None, "");
        worker.shared.stats.record(source, &to.service, Side::Inbound, ConnectionOutcome::Denied);
        return Err(Answer::Denied);
    }
    Ok(())
}

/// Makes one attempt at an instance. The error is what the other site is told.
async fn connect_to_instance(
    worker: &Worker,
    source: &Arc<str>,
    destination: &Destination,
    call: &Forward,
) -> Result<(OutboundConnection, Transport), Answer> {
    let error = match outbound::connect_on_behalf(worker, source, destination, call).await {
        Ok(connected) => return Ok(connected),
        Err(error) => error,
    };
    if !error.is_denied() {
        log_failure!("failed to connect `{source}` from another site to `{}`: {error}", destination.service);
    }
    match error.answer() {
        // This gateway has not reached the instance's node. `NotReady` makes the other site try another gateway.
        Answer::NoRoute | Answer::Expired => Err(Answer::NotReady),
        answer => Err(answer),
    }
}

fn answer_for(next_hop: &Result<NextHop, Answer>) -> Answer {
    match next_hop {
        Ok(_) => Answer::Accepted,
        Err(answer) => *answer,
    }
}

/// Answers the previous hop, and carries an accepted connection until it has ended.
async fn answer_and_relay(
    worker: &Worker,
    tunnel: &mut Tunnel,
    next_hop: Result<NextHop, Answer>,
    connection: &Connection,
) {
    // If answering fails, so does the relay below, which then resets the next hop.
    let _ = tunnel.answer(answer_for(&next_hop)).await;
    let Ok(NextHop { upstream, source, counter, export }) = next_hop else { return };
    match upstream {
        OutboundConnection::Plain(server) => {
            connection.set(with_export(Activity::Busy, export), None);
            tunnel::relay_to_instance(server, tunnel, counter.as_deref()).await;
        }
        OutboundConnection::Local(server, instance) => {
            let admitted = Activity::Admitted { source, protection: instance.protection };
            connection.set(with_export(admitted, export), Some(&instance.netns));
            tunnel::relay_to_instance(server, tunnel, counter.as_deref()).await;
        }
        OutboundConnection::Tunnel(mut lease) => {
            connection.set(with_export(Activity::Busy, export), None);
            tunnel::splice(tunnel, &mut lease.tunnel, counter.as_deref()).await;
            worker.dialer.recycle(lease);
        }
    }

    // Wait until both sides have ended the connection, so that the tunnel is clean for the next one.
    connection.set(Activity::Busy, None);
    tunnel.settle().await;
}

/// Makes a connection from another region also end when its export is withdrawn.
fn with_export(activity: Activity, export: Option<ExportedConnection>) -> Activity {
    match export {
        Some(export) => Activity::Exported(Box::new((export, activity))),
        None => activity,
    }
}

impl NextHop {
    fn uncounted(upstream: OutboundConnection, source: Arc<str>) -> Self {
        Self { upstream, source, counter: None, export: None }
    }
}

impl ExportedConnection {
    /// Called once a second. The connection ends at once if the export is withdrawn. As for a local caller, its
    /// instance has to be missing at two checks in a row.
    pub fn must_end(&mut self, tables: &Tables) -> bool {
        let Some(export) = tables.gateways.export_to(&self.region, &self.service) else { return true };
        let is_missing = !export.has_instance(self.instance);
        let was_missing = std::mem::replace(&mut self.was_missing, is_missing);
        was_missing && is_missing
    }
}
