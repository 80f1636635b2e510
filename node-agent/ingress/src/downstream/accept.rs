//! Accepts connections, and decides by their first bytes who serves them.

use crate::downstream::preamble::{self, ClientHello};
use crate::downstream::{http1, passthrough};
use crate::http::forwarded::{Peer, Trust};
use crate::telemetry::stats::Event;
use crate::telemetry::traffic::Slot;
use crate::transport::{Connection, Socket, Stream};
use crate::worker::{Protocol, Worker};
use route_tags::proxy_protocol::Endpoints;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout_at};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Accepts connections while there is capacity for them, until it is dropped.
pub async fn accept(worker: Rc<Worker>, listener: TcpListener, protocol: Protocol) {
    while let Ok(permit) = Arc::clone(&worker.connection_permits).acquire_owned().await {
        let Ok((stream, address)) = listener.accept().await else {
            // Out of file descriptors or memory; wait for other connections to end.
            sleep(Duration::from_millis(20)).await;
            continue;
        };
        let (worker, protocol) = (Rc::clone(&worker), protocol.clone());
        spawn_local(async move {
            let opened = if matches!(protocol, Protocol::Http) && !worker.options.expects_proxy_header(address.ip()) {
                Some((Stream::Tcp(Socket::new(stream)), address))
            } else {
                Box::pin(open(&worker, stream, address, protocol)).await
            };
            if let Some((stream, address)) = opened {
                let has_tls = matches!(stream, Stream::Layered(_));
                let peer = Peer::new(address, Trust::of(&worker.options, address.ip()), has_tls);
                http1::serve(&worker, peer, Connection::new(stream)).await;
            }
            drop(permit);
        });
    }
}

/// Reads the PROXY header and the ClientHello, if any; clients that do not send them in time are disconnected. Returns
/// the stream and the client's address for HTTP, and serves a passthrough connection itself.
async fn open(
    worker: &Worker,
    mut stream: TcpStream,
    address: SocketAddr,
    protocol: Protocol,
) -> Option<(Stream, SocketAddr)> {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let mut ends = Endpoints { client: address, destination: stream.local_addr().ok()? };
    if worker.options.expects_proxy_header(address.ip()) {
        let header = preamble::read_proxy_header(&mut stream);
        ends = preamble_step(worker, deadline, header, Event::MalformedRequest).await?.unwrap_or(ends);
    }
    let tls = match protocol {
        Protocol::Http => return Some((Stream::Tcp(Socket::new(stream)), ends.client)),
        Protocol::Tls(tls) => tls,
        Protocol::Passthrough(port) => {
            let route = worker.table.borrow().find_port(port)?;
            passthrough::serve(worker, &route, ends, Connection::new(Stream::Tcp(Socket::new(stream)))).await;
            return None;
        }
    };
    let hello = preamble_step(worker, deadline, ClientHello::read(stream), Event::TlsHandshakeFailed).await?;
    let route = hello.server_name().and_then(|name| worker.table.borrow().find_passthrough(&name));
    match (route, tls) {
        (Some(route), _) => passthrough::serve(worker, &route, ends, hello.into_passthrough()).await,
        (None, Some(tls)) => {
            let stream = preamble_step(worker, deadline, hello.accept(tls), Event::TlsHandshakeFailed).await?;
            return Some((Stream::Layered(Box::new(stream)), ends.client));
        }
        (None, None) => {
            worker.stats.lock().record_status(&worker.no_route, 404, Duration::ZERO);
            worker
                .stats
                .update_edge(worker.own_edge(None, ends.client.ip().to_canonical()), Slot::add_failed_connection);
            drop(timeout_at(deadline, hello.refuse()).await);
        }
    }
    None
}

/// Counts a failure, unless the client has only closed the connection, as health checks do.
async fn preamble_step<T>(
    worker: &Worker,
    deadline: Instant,
    step: impl Future<Output = std::io::Result<T>>,
    failure: Event,
) -> Option<T> {
    use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
    let event = match timeout_at(deadline, step).await {
        Ok(Ok(done)) => return Some(done),
        Ok(Err(error)) if matches!(error.kind(), UnexpectedEof | ConnectionReset) => return None,
        Ok(Err(_)) => failure,
        Err(_) => Event::SlowClient,
    };
    worker.stats.count(&worker.no_route, event);
    None
}
