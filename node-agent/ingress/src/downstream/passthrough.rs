//! Layer 4 passthrough. The port, or the TLS server name, selects the service; bytes are then copied in both
//! directions.

use crate::body::{Progress, tunnel};
use crate::telemetry::record::{Cause, Edge, Record};
use crate::telemetry::stats::Event;
use crate::telemetry::traffic::Slot;
use crate::telemetry::tunnel::metered;
use crate::transport::{Connection, Stream};
use crate::upstream::Lease;
use crate::worker::Worker;
use route_tags::proxy_protocol::Endpoints;
use route_tags::{RouteNode, Target};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::Instant;

/// Why no instance has got the connection.
struct Refusal<'r> {
    /// The equivalent in HTTP.
    status: u16,
    cause: Cause,
    edge: Edge<'r>,
}

/// Connects the client to an instance, and returns when both have finished. In metrics and the log, it is a request with
/// the equivalent status. Connections beyond the passthrough limit are closed.
pub async fn serve(worker: &Worker, route: &RouteNode, endpoints: Endpoints, mut client: Connection) {
    let (started, uploaded, downloaded) = (Instant::now(), Progress::default(), Progress::default());
    let peer = SocketAddr::new(endpoints.client.ip().to_canonical(), endpoints.client.port());
    let (permit, mut retries) = (worker.passthrough_permits.try_acquire(), 0);
    let connected = match permit {
        Ok(_) => connect(worker, route, peer.ip(), &mut retries).await,
        Err(_) => {
            Err(Refusal { status: 503, cause: Cause::PassthroughLimit, edge: worker.own_edge(Some(route), peer.ip()) })
        }
    };
    let (status, cause, edge, target) = match connected {
        Err(Refusal { status, cause, edge }) => {
            worker.stats.update_edge(edge, Slot::add_failed_connection);
            (status, Some(cause), edge, None)
        }
        Ok((target, stream, lease)) => {
            let edge = Edge { is_steered: lease.is_steered(), ..Edge::to(&route.name, target, peer.ip()) };
            let progress = [&uploaded, &downloaded];
            worker.stats.update_edge(edge, |slot| slot.counters.connections += 1);
            let mut instance = Connection::new(stream);
            let (reader, mut writer) = instance.split();
            if target.rules.proxy_protocol {
                writer.output().extend_from_slice(endpoints.header().as_bytes());
            }
            let tunnel = pin!(tunnel(client.split(), (reader, writer), progress));
            (200, metered(&worker.stats, edge, progress, tunnel).await, edge, Some(target))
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

async fn connect<'r>(
    worker: &'r Worker,
    route: &'r RouteNode,
    client: IpAddr,
    retries: &mut u8,
) -> Result<(&'r Target, Stream, Lease), Refusal<'r>> {
    let mut tried = Vec::new();
    loop {
        let Some(target) = worker.balancer().choose(route, None, &tried) else {
            return Err(Refusal { status: 503, cause: Cause::NoInstance, edge: worker.own_edge(Some(route), client) });
        };
        let edge = Edge::to(&route.name, target, client);
        if !target.rules.allows(client, std::iter::empty()) {
            return Err(Refusal { status: 403, cause: Cause::AccessDenied, edge: Edge { instance: None, ..edge } });
        }
        let error = match worker.upstreams.open(target).await {
            Ok((stream, lease)) => return Ok((target, stream, lease)),
            Err(error) => error,
        };
        worker.stats.count(&route.name, Event::ConnectFailed);
        tried.push(target.address);
        if !worker.balancer().can_retry(route, &tried, None, false) {
            return Err(Refusal { status: 502, cause: Cause::Connect(error.kind()), edge });
        }
        worker.stats.update_edge(edge, Slot::add_failed_connection);
        *retries += 1;
    }
}
