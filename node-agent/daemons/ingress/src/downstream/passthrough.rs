//! Layer 4 passthrough. The port, or the TLS server name, selects the service; bytes are then copied in both
//! directions.

use crate::body::{Progress, tunnel};
use crate::http::hold;
use crate::log_failure;
use crate::telemetry::record::{Cause, Edge, Record};
use crate::telemetry::stats::Event;
use crate::telemetry::traffic::Slot;
use crate::telemetry::tunnel::metered;
use crate::transport::{Connection, Stream};
use crate::upstream::Lease;
use crate::upstream::balancer::{RetryLimit, SameInstance};
use crate::worker::Worker;
use route_tags::proxy_protocol::Endpoints;
use route_tags::{RouteNode, Table, Target};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

type Find<'a> = &'a dyn Fn(&Table) -> Option<Arc<RouteNode>>;

/// Why no instance has got the connection.
struct Unforwarded<'r> {
    /// The status that an HTTP request would have got.
    status: u16,
    cause: Cause,
    edge: Edge<'r>,
}

/// Connects the client to an instance, and returns when both have finished. In the metrics and the access log, the
/// connection appears as a request with the equivalent status. `find` looks the route up again in a newer table.
pub async fn serve(worker: &Worker, route: &RouteNode, find: Find<'_>, endpoints: Endpoints, mut client: Connection) {
    let started = Instant::now();
    let peer = SocketAddr::new(endpoints.client.ip().to_canonical(), endpoints.client.port());
    let uploaded = Progress::default();
    let downloaded = Progress::default();
    let mut retries = 0;

    // The permit is held until the connection ends.
    let permit = worker.passthrough_permits.try_acquire();
    let woken;
    let connected = if permit.is_ok() {
        match wake(worker, route, peer.ip(), find).await {
            Ok(found) => {
                woken = found;
                connect(worker, woken.as_deref().unwrap_or(route), peer.ip(), &mut retries).await
            }
            Err(unforwarded) => Err(unforwarded),
        }
    } else {
        log_failure!("closed a connection from {peer}: passthrough connections have used up their share of the limit");
        let edge = worker.own_edge(Some(route), peer.ip());
        Err(Unforwarded { status: 503, cause: Cause::PassthroughLimit, edge })
    };

    let (status, cause, edge, target) = match connected {
        Err(Unforwarded { status, cause, edge }) => {
            worker.stats.update_edge(edge, Slot::add_failed_connection);
            (status, Some(cause), edge, None)
        }
        Ok((target, stream, lease)) => {
            let edge = Edge { is_via_mesh: lease.is_via_mesh(), ..Edge::to(&route.name, target, peer.ip()) };
            worker.stats.update_edge(edge, |slot| slot.counters.connections += 1);

            // No HTTP header can name the client here, so an instance can ask for a PROXY header instead.
            let mut instance = Connection::new(stream);
            let (reader, mut writer) = instance.split();
            if target.rules.proxy_protocol {
                writer.output().extend_from_slice(endpoints.header().as_bytes());
            }

            // Copy in both directions. The bytes are counted as they pass, because the connection may last for days.
            let progress = [&uploaded, &downloaded];
            let tunnel = pin!(tunnel(client.split(), (reader, writer), progress));
            let cause = metered(&worker.stats, edge, progress, tunnel).await;
            (200, cause, edge, Some(target))
        }
    };
    worker.record(&Record {
        peer,
        client: peer.ip(),
        is_secure: false,
        request: None,
        host: &route.host,
        edge,
        target,
        status,
        grpc_status: None,
        cause,
        retries,
        request_bytes: uploaded.bytes.get(),
        response_bytes: downloaded.bytes.get(),
        took: started.elapsed(),
        span: None,
    });
}

/// Waits for an instance if the route's service is scaled to zero, and returns the route as it is then.
async fn wake<'r>(
    worker: &'r Worker,
    route: &'r RouteNode,
    client: IpAddr,
    find: Find<'_>,
) -> Result<Option<Arc<RouteNode>>, Unforwarded<'r>> {
    let Some(sleeping) = &route.sleeping else { return Ok(None) };
    let edge = worker.own_edge(Some(route), client);
    if !sleeping.target.rules.allows(client, std::iter::empty()) {
        return Err(Unforwarded { status: 403, cause: Cause::AccessDenied, edge });
    }
    let awake = || match find(&worker.table.borrow()) {
        Some(found) if found.sleeping.is_some() => None,
        found => Some(found),
    };
    hold::until_awake(worker, sleeping, 0, awake).await.map_err(|cause| Unforwarded { status: 503, cause, edge })
}

/// Tries the route's instances until one accepts a connection. Nothing has been sent yet, so every retry is safe.
async fn connect<'r>(
    worker: &'r Worker,
    route: &'r RouteNode,
    client: IpAddr,
    retries: &mut u8,
) -> Result<(&'r Target, Stream, Lease), Unforwarded<'r>> {
    let mut tried = Vec::new();
    loop {
        let Some(target) = worker.balancer().choose(route, None, &tried) else {
            log_failure!("failed to pass a connection through: route `{}` has no healthy instance", route.name);
            let edge = worker.own_edge(Some(route), client);
            return Err(Unforwarded { status: 503, cause: Cause::NoInstance, edge });
        };
        let edge = Edge::to(&route.name, target, client);
        if !target.rules.allows(client, std::iter::empty()) {
            // A denial is not held against the instance.
            let edge = Edge { instance: None, ..edge };
            return Err(Unforwarded { status: 403, cause: Cause::AccessDenied, edge });
        }

        let error = match worker.upstreams.open(target).await {
            Ok((stream, lease)) => return Ok((target, stream, lease)),
            Err(error) => error,
        };
        worker.stats.count(&route.name, Event::ConnectFailed);
        tried.push(target.address);
        if !worker.balancer().can_retry(route, &tried, RetryLimit::Default, SameInstance::Excluded) {
            return Err(Unforwarded { status: 502, cause: Cause::Connect(error.kind()), edge });
        }
        worker.stats.update_edge(edge, Slot::add_failed_connection);
        *retries += 1;
    }
}
