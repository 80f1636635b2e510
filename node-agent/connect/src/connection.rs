//! Proxies one connection between two services. After the TLS handshake, the inbound side sends one status byte:
//! whether intentions allow the connection and the local service has accepted it. The outbound side can therefore try
//! another instance before it has sent any of the client's data.

use crate::alloc_proxy::Context;
use crate::balancer;
use crate::handshake_limit::HandshakeLimit;
use crate::protocol::{Exposed, Inbound, Outbound};
use crate::stats::Outcome;
use rustix::net::sockopt;
use rustls::pki_types::{CertificateDer, ServerName};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

const ACCEPTED: u8 = 0;
const DENIED: u8 = 1;
const UNREACHABLE: u8 = 2;

/// Timeout for connecting to one instance, or to the local service.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the TLS handshake and the status byte.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Instances to try before the client is refused.
const ATTEMPTS_MAX: usize = 3;
/// The maximum size of a TLS record. There are two such buffers for each connection.
const BUFFER_BYTES: usize = 16 << 10;
/// With TCP keepalive, an idle connection to a dead node ends after two minutes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 4;

#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error("denied by intentions")]
    Denied,
    #[error("this node has no certificate for the service yet")]
    NoCertificate,
    #[error("no healthy instance in the service mesh")]
    NoInstance,
    #[error("failed to connect to {address}: {source}")]
    Io { address: SocketAddr, source: io::Error },
    #[error("the proxy at {address} failed to connect to its local service")]
    Unreachable { address: SocketAddr },
    #[error("wrong identity at {address}: expected `{expected}`, found `{found}`")]
    WrongIdentity { address: SocketAddr, expected: String, found: String },
    #[error("the peer at {address} has no service identity: {source}")]
    NoIdentity { address: SocketAddr, source: IdentityError },
}

#[derive(Debug, thiserror::Error)]
enum IdentityError {
    #[error("it presented no certificate")]
    NoCertificate,
    #[error(transparent)]
    Invalid(#[from] pki::PeerError),
}

/// Connects a client in the allocation to an upstream, until either side closes.
pub async fn serve_outbound(mut client: TcpStream, listener: &Outbound, context: &Context) {
    let record = |outcome| context.stats.record(&listener.service, &listener.destination, true, outcome);
    match dial(listener, context).await {
        Ok(mut upstream) => {
            record(Outcome::Connected);
            let ended = relay(&mut client, &mut upstream).await;
            reset_unless(ended.is_ok(), &client);
        }
        Err(last_error) => {
            reset_unless(false, &client);
            record(match last_error {
                DialError::Denied => Outcome::Denied,
                last_error => Outcome::Failed(last_error.to_string()),
            });
        }
    }
}

async fn dial(listener: &Outbound, context: &Context) -> Result<client::TlsStream<TcpStream>, DialError> {
    let state = context.config.borrow().clone();
    let tls = state.tls.get(&listener.service).ok_or(DialError::NoCertificate)?;
    let instances = state.destinations.get(&listener.destination).into_iter().flatten();
    let order = balancer::weighted_order(instances, listener.datacenter.as_deref(), context.seed());
    let mut last_error = DialError::NoInstance;
    for address in order.into_iter().take(ATTEMPTS_MAX) {
        match handshake(address, TlsConnector::from(tls.client.clone()), &listener.destination).await {
            Ok(stream) => return Ok(stream),
            Err(DialError::Denied) => return Err(DialError::Denied),
            Err(other) => last_error = other,
        }
    }
    Err(last_error)
}

/// Connects to an instance, verifies its identity, and reads the status byte.
async fn handshake(
    address: SocketAddr,
    tls: TlsConnector,
    expected: &str,
) -> Result<client::TlsStream<TcpStream>, DialError> {
    let failed = |source| DialError::Io { address, source };
    let stream = connect(address, CONNECT_TIMEOUT).await.map_err(failed)?;
    let exchange = async {
        let mut stream = tls.connect(ServerName::IpAddress(address.ip().into()), stream).await.map_err(failed)?;
        match service_of(stream.get_ref().1.peer_certificates()) {
            Ok(found) if found == expected => {}
            Ok(found) => return Err(DialError::WrongIdentity { address, expected: expected.to_owned(), found }),
            Err(source) => return Err(DialError::NoIdentity { address, source }),
        }
        match stream.read_u8().await.map_err(failed)? {
            ACCEPTED => Ok(stream),
            DENIED => Err(DialError::Denied),
            _ => Err(DialError::Unreachable { address }),
        }
    };
    timeout(HANDSHAKE_TIMEOUT, exchange).await.map_err(|elapsed| failed(elapsed.into()))?
}

/// Connects a client from the service mesh to the local service, if an intention allows that.
pub async fn serve_inbound(client: TcpStream, listener: &Inbound, context: &Context, handshakes: &HandshakeLimit) {
    let Some(tls) = context.config.borrow().tls.get(&listener.service).cloned() else { return };
    let accepted = timeout(HANDSHAKE_TIMEOUT, handshakes.run(TlsAcceptor::from(tls.server).accept(client))).await;
    // This rejects port scanners and clients without a certificate of the cluster.
    let Ok(Some(Ok(mut client))) = accepted else { return };
    let Ok(source) = service_of(client.get_ref().1.peer_certificates()) else { return };
    let record = |outcome| context.stats.record(&source, &listener.service, false, outcome);
    if !context.config.borrow().rules.allow(&source, &listener.service) {
        record(Outcome::Denied);
        return refuse(client, DENIED).await;
    }
    match connect(listener.to, CONNECT_TIMEOUT).await {
        Ok(mut service) => {
            record(Outcome::Connected);
            let ended = async {
                client.write_u8(ACCEPTED).await?;
                relay(&mut service, &mut client).await
            };
            reset_unless(ended.await.is_ok(), &service);
        }
        Err(error) => {
            record(Outcome::Failed(format!("failed to connect to {}: {error}", listener.to)));
            refuse(client, UNREACHABLE).await;
        }
    }
}

/// Connects one of the node's health checks to the service.
pub async fn serve_exposed(mut client: TcpStream, listener: &Exposed) {
    if !client.peer_addr().is_ok_and(|from| listener.clients.contains(&from.ip())) {
        return reset_unless(false, &client);
    }
    match connect(listener.to, CONNECT_TIMEOUT).await {
        Ok(mut service) => drop(relay(&mut client, &mut service).await),
        Err(_) => reset_unless(false, &client),
    }
}

async fn refuse(mut client: server::TlsStream<TcpStream>, reason: u8) {
    let send_status = async {
        client.write_u8(reason).await?;
        client.shutdown().await
    };
    let _ = timeout(HANDSHAKE_TIMEOUT, send_status).await;
}

/// The service that the peer's certificate names.
fn service_of(presented: Option<&[CertificateDer<'_>]>) -> Result<String, IdentityError> {
    let leaf = presented.and_then(<[_]>::first).ok_or(IdentityError::NoCertificate)?;
    Ok(pki::service_of(leaf)?.service_key())
}

async fn connect(address: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
    let stream = timeout(limit, TcpStream::connect(address)).await??;
    set_socket_options(&stream)?;
    Ok(stream)
}

pub fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    Ok(())
}

/// Copies in both directions until both are closed. Connections may stay half-closed for a long time.
async fn relay(plain: &mut TcpStream, other: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
    copy_bidirectional_with_sizes(plain, other, BUFFER_BYTES, BUFFER_BYTES).await.map(drop)
}

/// A truncated stream must not look complete, so the application gets a reset instead of a FIN.
fn reset_unless(complete: bool, plain: &TcpStream) {
    if !complete {
        let _ = sockopt::set_socket_linger(plain, Some(Duration::ZERO));
    }
}
