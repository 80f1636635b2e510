//! A gateway's side of the connections that reach it: those of its own network go to another site, and those of other
//! sites to an instance.

use crate::counters::{Counter, Edge};
use crate::gateway::forward::Forward;
use crate::gateway::group::Path;
use crate::gateway::outbound::cross;
use crate::gateway::peer::Peer;
use crate::gateway::protocol::Site;
use crate::outbound::{self, ATTEMPTS_MAX, DialError, Link};
use crate::protocol::Mode;
use crate::stats::Outcome;
use crate::tables::{Destination, Protection, Tables, Verdict, at_port};
use crate::tls::Identity;
use crate::tunnel::{self, Answer, Frame, Parked, Tunnel};
use crate::worker::{Activity, Connection, Worker};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use tokio::sync::OwnedSemaphorePermit;
use traffic::{Refusal, Transport};

/// A tunnel in which another site's gateway begins connections, on its way to a worker.
pub struct PeerTunnel {
    pub tunnel: Parked,
    pub peer: Arc<Peer>,
    pub path: Arc<Path>,
    pub own: Arc<Identity>,
    /// One of [`Peer::tunnels`].
    pub permit: OwnedSemaphorePermit,
}

/// What an open connection from another region depends on.
pub struct ExportedConnection {
    region: String,
    service: String,
    instance: SocketAddr,
    was_missing: bool,
}

/// A connection that the next hop has accepted.
struct Onward {
    link: Link,
    source: Arc<str>,
    counter: Option<Arc<Counter>>,
    export: Option<ExportedConnection>,
}

/// Serves one connection from a node of this network, whose certificate says who calls.
pub async fn serve_local(worker: &Worker, tunnel: &mut Tunnel, mut call: Forward, connection: &Connection) {
    let source = Arc::clone(&tunnel.peer.identity);
    call.caller = source.to_string();
    let crossed = match call.site.take() {
        Some(site) => cross(&worker.dialer, &site, &call).await.map_err(|error| error.answer()),
        None => Err(Answer::WrongTarget),
    };
    let onward = crossed.map(|lease| Onward { link: Link::Tunnel(lease), source, counter: None, export: None });
    relay(worker, tunnel, onward, connection).await;
}

/// Serves the connections of another site's tunnel, one after another, until it is closed.
pub async fn serve_peer(worker: &Worker, served: PeerTunnel, connection: &Connection) {
    let PeerTunnel { tunnel, peer, path, own, permit: _permit } = served;
    let Some(mut tunnel) = tunnel.resume(&peer.meter) else { return };
    tunnel.end_with(Arc::clone(&peer.group).lost(path, false));
    while tunnel.is_reusable() && !worker.shared.is_replaced() {
        connection.set(Activity::Spare { peer: Arc::clone(&peer), own: Arc::clone(&own) }, None);
        let Ok(Frame::Forward(json)) = tunnel.next_frame().await else { return };
        connection.set(Activity::Busy, None);
        // The peer then makes a new tunnel, if it can.
        let is_trusted = peer.is_current(&own)
            && SystemTime::now() <= tunnel.peer.valid_until
            && peer.is_gateway(&worker.shared.tables(), &tunnel.peer.identity);
        let Some(call) = Forward::decode(&json).filter(|_| is_trusted) else { return };
        let onward = Box::pin(admit(worker, &peer.site, &call)).await;
        peer.inbound.lock().record(onward.as_ref().map_or_else(|answer| *answer, |_| Answer::Accepted));
        relay(worker, &mut tunnel, onward, connection).await;
    }
}

/// Nothing that comes from another site goes on to another region.
async fn admit(worker: &Worker, from: &Site, call: &Forward) -> Result<Onward, Answer> {
    let source: Arc<str> = call.caller_from(from).ok_or(Answer::ForgedSource)?.into();
    match (from, &call.site) {
        (_, Some(_)) => Err(Answer::WrongTarget),
        (Site::Region(region), None) => from_region(worker, region, source, call).await,
        (Site::Network(_), None) => from_network(worker, source, call).await,
    }
}

/// The caller's node has chosen the instance, and counts the connection.
async fn from_network(worker: &Worker, source: Arc<str>, call: &Forward) -> Result<Onward, Answer> {
    let destination = {
        let (tables, address) = (worker.shared.tables(), call.instance.ok_or(Answer::WrongTarget)?);
        let (key, node) = tables.nodes.owner_of(address.ip()).ok_or(Answer::NotReady)?;
        if node.network != tables.settings.network {
            return Err(Answer::WrongTarget);
        }
        let service = Arc::<str>::from(call.service.as_str());
        Destination {
            identity: Arc::clone(&service),
            service,
            ..Destination::of_node(address, key, node, Mode::Strict)
        }
    };
    let (link, _) =
        outbound::connect_for(worker, &source, &destination, call).await.map_err(|error| refusal(&error))?;
    Ok(Onward { link, source, counter: None, export: None })
}

async fn from_region(worker: &Worker, region: &str, source: Arc<str>, call: &Forward) -> Result<Onward, Answer> {
    let (tables, service) = (worker.shared.tables(), &call.service);
    let Some(export) = tables.gateways.export_to(region, service) else {
        worker.shared.refusals.lock().record(&source, service, Refusal::Denied, None, "not exported to that region");
        return Err(Answer::NotExported);
    };
    let counter = |instance, transport| {
        let (source, destination) = (Arc::clone(&source), Arc::clone(&export.name));
        worker.counters().counter(Edge { source, destination, instance, transport })
    };
    let mut answer = Answer::NoInstance;
    for destination in export.order(&tables, call, worker.seed()).into_iter().take(ATTEMPTS_MAX) {
        let (listed, began) = (destination.instance.address, Instant::now());
        let instance = Some(at_port(listed, call.port.unwrap_or_default()));
        let connected = match authorize_external(worker, &tables, &source, &destination) {
            Ok(()) => outbound::connect_for(worker, &source, &destination, call).await.map_err(|error| refusal(&error)),
            Err(denied) => Err(denied),
        };
        match connected {
            Ok((link, transport)) => {
                let counter = counter(instance, transport);
                counter.on_established(began);
                let (region, service) = (region.to_owned(), service.clone());
                let export = Some(ExportedConnection { region, service, instance: listed, was_missing: false });
                return Ok(Onward { link, source: Arc::clone(&source), counter: Some(counter), export });
            }
            Err(Answer::Denied) => {
                counter(instance, Transport::Unknown).counts.lock().denied += 1;
                return Err(Answer::Denied);
            }
            Err(failed) => answer = failed,
        }
        counter(instance, Transport::Unknown).counts.lock().failed += 1;
    }
    if answer == Answer::NoInstance {
        counter(None, Transport::Unknown).counts.lock().no_instance += 1;
    }
    Err(answer)
}

/// An instance outside the cluster has no node that would apply intentions.
fn authorize_external(worker: &Worker, tables: &Tables, source: &str, to: &Destination) -> Result<(), Answer> {
    let protection = Protection { service: Arc::clone(&to.service), enforce: true, admits_infrastructure: false };
    if !to.instance.node.is_empty() || tables.verdict(source, &protection) != Verdict::Deny {
        return Ok(());
    }
    worker.shared.refusals.lock().record(source, &to.service, Refusal::Denied, None, "");
    worker.shared.stats.record(source, &to.service, false, Outcome::Denied);
    Err(Answer::Denied)
}

/// What the other site is told. If this gateway has not reached the instance's node, another one may.
fn refusal(error: &DialError) -> Answer {
    match error.answer() {
        Answer::NoRoute | Answer::Expired => Answer::NotReady,
        answer => answer,
    }
}

/// Answers, and carries the connection until it has ended.
async fn relay(worker: &Worker, tunnel: &mut Tunnel, onward: Result<Onward, Answer>, connection: &Connection) {
    let answer = onward.as_ref().map_or_else(|answer| *answer, |_| Answer::Accepted);
    // If this fails, so does the relay, which then resets the other side.
    drop(tunnel.answer(answer).await);
    let Ok(Onward { link, source, counter, export }) = onward else { return };
    let activity = |local: Activity| match export {
        Some(export) => Activity::Exported(Box::new((export, local))),
        None => local,
    };
    match link {
        Link::Plain(server) => {
            connection.set(activity(Activity::Busy), None);
            tunnel::relay_to_instance(server, tunnel, counter.as_deref()).await;
        }
        Link::Local(server, instance) => {
            let admitted = Activity::Admitted { source, protection: instance.protection };
            connection.set(activity(admitted), Some(&instance.netns));
            tunnel::relay_to_instance(server, tunnel, counter.as_deref()).await;
        }
        Link::Tunnel(mut lease) => {
            connection.set(activity(Activity::Busy), None);
            tunnel::splice(tunnel, &mut lease.tunnel, counter.as_deref()).await;
            worker.dialer.recycle(lease);
        }
    }
    connection.set(Activity::Busy, None);
    tunnel.settle().await;
}

impl ExportedConnection {
    /// Called once a second. As for a local caller, an instance has to be missing twice.
    pub fn has_to_end(&mut self, tables: &Tables) -> bool {
        let Some(export) = tables.gateways.export_to(&self.region, &self.service) else { return true };
        let is_missing = !export.has_instance(self.instance);
        std::mem::replace(&mut self.was_missing, is_missing) && is_missing
    }
}
