//! Accepts connections, and decides by their first bytes who serves them.

use crate::auth::client_certificates::ClientProof;
use crate::clock;
use crate::downstream::preamble::{self, PendingHandshake};
use crate::downstream::{http1, passthrough};
use crate::http::forwarded::{Peer, Trust};
use crate::log_failure;
use crate::telemetry::stats::Event;
use crate::telemetry::traffic::Slot;
use crate::transport::{Connection, Socket, Stream};
use crate::worker::{Protocol, Worker};
use route_tags::proxy_protocol::Endpoints;
use rustls::ServerConfig;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_local;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout_at};

/// The time limit for all that precedes the first request: the PROXY header, the ClientHello and the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const SLOT_CONNECTION_SECONDS: u32 = 5;
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Accepts connections until the future is dropped, and serves each in a task of its own.
pub async fn accept(worker: Rc<Worker>, listener: TcpListener, protocol: Protocol) {
    // The permit is taken first, so that at the connection limit new clients wait in the kernel's backlog.
    while let Ok(permit) = Arc::clone(&worker.connection_permits).acquire_owned().await {
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // The process is out of file descriptors or memory, so wait for other connections to end.
                log_failure!("failed to accept a connection; will retry: {error}");
                sleep(ACCEPT_RETRY_PAUSE).await;
                continue;
            }
        };
        let worker = Rc::clone(&worker);
        if matches!(protocol, Protocol::Slot) {
            let mut peer = Peer::new(address, Trust::of(&worker.options, address.ip()), false);
            peer.closes_at = clock::now().saturating_add(SLOT_CONNECTION_SECONDS);
            spawn_local(http1::serve(worker, peer, Connection::new(stream.into()), Some(permit)));
            continue;
        }
        if matches!(protocol, Protocol::Http) && !worker.options.expects_proxy_header(address.ip()) {
            spawn_http(worker, stream.into(), address, ClientProof::NotRequested, permit);
            continue;
        }
        // A TLS handshake needs much state. It has a task of its own, so that the connection does not keep that memory.
        let protocol = protocol.clone();
        spawn_local(async move {
            if let Opened::Http(stream, client, proof) = open(&worker, stream, address, protocol).await {
                spawn_http(worker, stream, client, proof, permit);
            }
        });
    }
}

fn spawn_http(
    worker: Rc<Worker>,
    stream: Stream,
    client: SocketAddr,
    proof: ClientProof,
    permit: OwnedSemaphorePermit,
) {
    let has_tls = matches!(stream, Stream::Layered(_));
    let mut peer = Peer::new(client, Trust::of(&worker.options, client.ip()), has_tls);
    peer.proof = proof;
    spawn_local(http1::serve(worker, peer, Connection::new(stream), Some(permit)));
}

/// What is left to do for a connection after its preamble.
enum Opened {
    /// Serve HTTP on this stream, for the client with this address.
    Http(Stream, SocketAddr, ClientProof),
    /// Nothing: the connection was passed through to its end, was refused, or has failed.
    Finished,
}

/// A step of the preamble, for counting and logging its failure.
#[derive(Clone, Copy)]
enum Step {
    ProxyHeader,
    ClientHello,
    TlsHandshake,
}

/// Reads the PROXY header and the ClientHello, if any, and then passes the connection through or terminates its TLS.
async fn open(worker: &Worker, mut stream: TcpStream, address: SocketAddr, protocol: Protocol) -> Opened {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let mut endpoints = match stream.local_addr() {
        Ok(destination) => Endpoints { client: address, destination },
        Err(error) => {
            log_failure!("failed to get the local address of a connection from {address}: {error}");
            return Opened::Finished;
        }
    };

    // A load balancer names the real client in the PROXY header. The header of its own health checks names nobody.
    if worker.options.expects_proxy_header(address.ip()) {
        let read = timeout_at(deadline, preamble::read_proxy_header(&mut stream)).await;
        let Some(named) = Step::ProxyHeader.check(worker, address, read) else { return Opened::Finished };
        endpoints = named.unwrap_or(endpoints);
    }

    let tls = match protocol {
        Protocol::Http | Protocol::Slot => {
            return Opened::Http(Stream::Tcp(Socket::new(stream)), endpoints.client, ClientProof::NotRequested);
        }
        Protocol::Tls(tls) => tls,
        Protocol::Passthrough(port) => {
            let Some(route) = worker.table.borrow().find_port(port) else {
                log_failure!("closed a connection from {}: port {port} has no route", endpoints.client);
                return Opened::Finished;
            };
            let client = Connection::new(Stream::Tcp(Socket::new(stream)));
            passthrough::serve(worker, &route, &|table| table.find_port(port), endpoints, client).await;
            return Opened::Finished;
        }
    };

    // The server name in the ClientHello decides whether the instance or the ingress terminates TLS.
    let read = timeout_at(deadline, PendingHandshake::read(stream)).await;
    let Some(handshake) = Step::ClientHello.check(worker, endpoints.client, read) else { return Opened::Finished };
    let passthrough_route = handshake.server_name().and_then(|name| worker.table.borrow().find_passthrough(&name));
    match (passthrough_route, tls) {
        (Some(route), _) => {
            let name = handshake.server_name().unwrap_or_default().to_owned();
            let find = |table: &route_tags::Table| table.find_passthrough(&name);
            passthrough::serve(worker, &route, &find, endpoints, handshake.into_passthrough()).await;
            Opened::Finished
        }
        (None, Some(tls)) => {
            let accepted = timeout_at(deadline, terminate(worker, handshake, tls)).await;
            match Step::TlsHandshake.check(worker, endpoints.client, accepted) {
                Some((stream, proof)) => Opened::Http(stream, endpoints.client, proof),
                None => Opened::Finished,
            }
        }
        (None, None) => {
            on_unknown_server_name(worker, endpoints.client);
            // The connection is closed whether or not the alert gets through.
            let _ = timeout_at(deadline, handshake.refuse()).await;
            Opened::Finished
        }
    }
}

/// Completes the handshake, and asks for a client certificate if the server name needs one.
async fn terminate(
    worker: &Worker,
    handshake: PendingHandshake,
    usual: Arc<ServerConfig>,
) -> io::Result<(Stream, ClientProof)> {
    let asking = match worker.filters.client_auth() {
        Some(auth) => {
            auth.config_for(&handshake.server_name().unwrap_or_default(), &usual).map_err(io::Error::other)?
        }
        None => None,
    };
    let has_asked = asking.is_some();
    let stream = handshake.accept(asking.unwrap_or(usual)).await?;
    let proof = if has_asked { ClientProof::of(stream.get_ref().1) } else { ClientProof::NotRequested };
    Ok((Stream::Layered(Box::new(stream)), proof))
}

/// Counts a TLS connection that can be neither passed through nor terminated like a request without a route.
fn on_unknown_server_name(worker: &Worker, client: SocketAddr) {
    log_failure!("refused TLS from {client}: its server name has no passthrough route, and there is no certificate");
    worker.stats.lock().record_status(&worker.no_route, 404, Duration::ZERO);
    let edge = worker.own_edge(None, client.ip().to_canonical());
    worker.stats.update_edge(edge, Slot::add_failed_connection);
}

impl Step {
    /// Returns what the step has produced, or counts and logs its failure.
    fn check<T>(self, worker: &Worker, client: SocketAddr, result: Result<io::Result<T>, Elapsed>) -> Option<T> {
        let event = match (result, self) {
            (Ok(Ok(output)), _) => return Some(output),
            // A client that only connects and closes, as health checks do, has not failed.
            (Ok(Err(error)), _) if is_closed_by_client(&error) => return None,
            (Ok(Err(error)), Self::ProxyHeader) => {
                log_failure!("failed to read the PROXY header from {client}: {error}");
                Event::MalformedRequest
            }
            (Ok(Err(error)), Self::ClientHello) => {
                log_failure!("failed to read the TLS ClientHello from {client}: {error}");
                Event::TlsHandshakeFailed
            }
            (Ok(Err(error)), Self::TlsHandshake) => {
                log_failure!("the TLS handshake with {client} failed: {error}");
                Event::TlsHandshakeFailed
            }
            (Err(_), _) => {
                log_failure!("timed out waiting for the PROXY header or TLS handshake of {client}");
                Event::SlowClient
            }
        };
        worker.stats.count(&worker.no_route, event);
        None
    }
}

fn is_closed_by_client(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}
