//! Layer 4 passthrough. The port, or the TLS server name, selects the service; bytes are then copied in both
//! directions.

use crate::body::{Progress, tunnel};
use crate::telemetry::access_log::Record;
use crate::telemetry::stats::Event;
use crate::transport::{Connection, Stream};
use crate::upstream::Lease;
use crate::worker::Worker;
use route_tags::proxy_protocol::Endpoints;
use route_tags::{RouteNode, Target};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

/// Connects the client to an instance, and returns when both have finished. Counted as a request, with the equivalent
/// status. Connections beyond the passthrough limit are closed.
pub async fn serve(worker: &Worker, route: &RouteNode, endpoints: Endpoints, mut client: Connection) {
    let (started, to_client) = (Instant::now(), Progress::default());
    let peer = SocketAddr::new(endpoints.client.ip().to_canonical(), endpoints.client.port());
    let permit = worker.passthrough_permits.try_acquire();
    let connected = if permit.is_ok() { connect(worker, route, peer.ip()).await } else { Err(503) };
    let (status, target) = match connected {
        Err(status) => (status, None),
        Ok((target, stream, _lease)) => {
            let mut instance = Connection::new(stream);
            let (reader, mut writer) = instance.split();
            if target.rules.proxy_protocol {
                writer.output().extend_from_slice(endpoints.header().as_bytes());
            }
            tunnel(client.split(), (reader, writer), &to_client).await;
            (200, Some(target))
        }
    };
    let took = started.elapsed();
    worker.stats.record(&route.name, status, took);
    if let Some(log) = &worker.log {
        let (host, route, body_bytes) = (&route.host, &route.name, to_client.bytes.get());
        log.write(&Record { peer, is_secure: false, request: None, host, route, target, status, body_bytes, took });
    }
}

/// The error is a status.
async fn connect<'r>(
    worker: &Worker,
    route: &'r RouteNode,
    client: IpAddr,
) -> Result<(&'r Target, Stream, Lease), u16> {
    let mut tried = Vec::new();
    loop {
        let target = worker.balancer().choose(route, None, &tried).ok_or(503_u16)?;
        if !target.rules.allows(client, std::iter::empty()) {
            return Err(403);
        }
        if let Ok((stream, lease)) = worker.upstreams.open(target).await {
            return Ok((target, stream, lease));
        }
        worker.stats.count(&route.name, Event::ConnectFailed);
        tried.push(target.address);
        if !worker.balancer().can_retry(route, &tried, None, false) {
            return Err(502);
        }
    }
}
