//! Layer 4 passthrough. The port, or the TLS server name, selects the service; bytes are then copied in both
//! directions.

use crate::telemetry::access_log::LogEntry;
use crate::upstream::Lease;
use crate::upstream::tls::Io;
use crate::worker::Worker;
use hyper::StatusCode;
use route_tags::proxy_protocol::Endpoints;
use route_tags::{RouteNode, Target};
use std::io;
use std::rc::Rc;
use std::time::Instant;
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::TcpStream;

/// A connection, and what has been read from it.
pub struct Client {
    pub stream: TcpStream,
    pub sent: Vec<u8>,
}

/// Connects the client to an instance, and returns when both have finished. Counted as a request, with the equivalent
/// status. Connections beyond the passthrough limit are closed.
pub async fn serve(worker: &Rc<Worker>, route: &RouteNode, endpoints: Endpoints, client: Client) {
    let started = Instant::now();
    let entry = worker.log.as_ref().map(|_| LogEntry::of_connection(endpoints.client.ip().to_canonical(), &route.host));
    let permit = worker.passthrough_permits.try_acquire();
    let connected =
        if permit.is_ok() { connect(worker, route, endpoints).await } else { Err(StatusCode::SERVICE_UNAVAILABLE) };
    let status = match connected {
        Err(status) => status,
        Ok((target, instance, _lease)) => {
            // Either side may end the connection as it likes.
            let _ = relay(client, target, instance, endpoints).await;
            StatusCode::OK
        }
    };
    worker.stats.record(&route.name, status.as_u16(), started.elapsed());
    if let (Some(log), Some(entry)) = (&worker.log, &entry) {
        log.write(entry, &route.name, status.as_u16(), started.elapsed());
    }
}

async fn connect<'a>(
    worker: &Rc<Worker>,
    route: &'a RouteNode,
    endpoints: Endpoints,
) -> Result<(&'a Target, Box<dyn Io>, Lease), StatusCode> {
    let mut tried = Vec::new();
    loop {
        let target = worker.choose(route, &tried).ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
        if !target.rules.allows(endpoints.client.ip(), std::iter::empty()) {
            return Err(StatusCode::FORBIDDEN);
        }
        let error = match worker.upstreams.open_to(target).await {
            Ok((instance, lease)) => return Ok((target, instance, lease)),
            Err(error) => error,
        };
        tried.push(target.address);
        if !worker.should_retry(route, &tried, &error) {
            return Err(StatusCode::BAD_GATEWAY);
        }
    }
}

async fn relay(
    Client { mut stream, sent }: Client,
    target: &Target,
    mut instance: Box<dyn Io>,
    endpoints: Endpoints,
) -> io::Result<()> {
    let header = if target.rules.proxy_protocol { endpoints.header() } else { String::new() };
    instance.write_all(&[header.as_bytes(), &sent].concat()).await?;
    drop(sent);
    copy_bidirectional(&mut stream, &mut instance).await.map(drop)
}
