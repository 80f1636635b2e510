//! Connections of probes: TCP, and TLS according to the check's options.

use model::CheckTls;
use pki::external::{insecure_client_config, system_client_config};
use rustls::pki_types::ServerName;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// A byte stream, with or without TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Resolves `name:port` to its first address.
pub async fn resolve(host: &str) -> Result<SocketAddr, String> {
    let found = tokio::net::lookup_host(host).await;
    let first = found.map_err(|error| format!("cannot look up {host}: {error}"))?.next();
    first.ok_or_else(|| format!("{host} has no address"))
}

pub async fn tcp(target: SocketAddr) -> Result<TcpStream, String> {
    TcpStream::connect(target).await.map_err(|error| format!("cannot connect to {target}: {error}"))
}

/// Connects to a check's target, with TLS if it has options for that. `protocol` is offered by ALPN; without one, no
/// protocol is.
pub async fn connect(
    target: SocketAddr,
    tls: Option<&CheckTls>,
    protocol: Option<&[u8]>,
) -> Result<Box<dyn Io>, String> {
    let stream = tcp(target).await?;
    let Some(options) = tls else { return Ok(Box::new(stream)) };
    let name = server_name(target, options)?;
    let mut config = if options.skip_verify { insecure_client_config() } else { system_client_config()? };
    config.alpn_protocols = protocol.into_iter().map(<[u8]>::to_vec).collect();
    let tls = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    Ok(Box::new(tls.map_err(|error| format!("no TLS with {target}: {error}"))?))
}

fn server_name(target: SocketAddr, options: &CheckTls) -> Result<ServerName<'static>, String> {
    if options.server_name.is_empty() {
        return Ok(ServerName::IpAddress(target.ip().into()));
    }
    let name = options.server_name.clone();
    ServerName::try_from(name).map_err(|_| format!("tls_server_name: `{}` is no name", options.server_name))
}
