//! Connections of probes: TCP, and TLS according to the check's options.

use super::error::ProbeError;
use http_client::Io;
use model::CheckTls;
use pki::external::{insecure_client_config, system_client_config};
use rustls::pki_types::ServerName;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Resolves `name:port` to its first address.
pub async fn resolve(host: &str) -> Result<SocketAddr, ProbeError> {
    let found = tokio::net::lookup_host(host).await;
    let first = found.map_err(|source| ProbeError::Resolve { host: host.to_owned(), source })?.next();
    first.ok_or_else(|| ProbeError::NoAddress(host.to_owned()))
}

pub async fn tcp(target: SocketAddr) -> Result<TcpStream, ProbeError> {
    let stream = TcpStream::connect(target).await.map_err(|source| ProbeError::Connect { target, source })?;
    if let Ok(local) = stream.local_addr() {
        super::own_ports::record(local.port());
    }
    Ok(stream)
}

/// Connects to a check's target, with TLS if it has options for that. `protocol` is offered by ALPN; without one, no
/// protocol is.
pub async fn connect(
    target: SocketAddr,
    tls: Option<&CheckTls>,
    protocol: Option<&[u8]>,
) -> Result<Box<dyn Io>, ProbeError> {
    let stream = tcp(target).await?;
    let Some(options) = tls else { return Ok(Box::new(stream)) };
    let name = server_name(target, options)?;
    let mut config = if options.skip_verify { insecure_client_config() } else { system_client_config()? };
    config.alpn_protocols = protocol.into_iter().map(<[u8]>::to_vec).collect();
    let tls = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    Ok(Box::new(tls.map_err(|source| ProbeError::Tls { target, source })?))
}

fn server_name(target: SocketAddr, options: &CheckTls) -> Result<ServerName<'static>, ProbeError> {
    if options.server_name.is_empty() {
        return Ok(ServerName::IpAddress(target.ip().into()));
    }
    let name = options.server_name.clone();
    ServerName::try_from(name).map_err(|_| ProbeError::ServerName(options.server_name.clone()))
}
