//! TLS connections to instances.

use rustls::pki_types::ServerName;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

/// A byte stream, with or without TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Performs a TLS handshake. The certificate must be valid for `name` or, without one, for the address,
/// unless verification is disabled.
pub async fn connect(
    stream: impl Io + 'static,
    address: SocketAddr,
    name: Option<&str>,
    skip_verify: bool,
    protocol: &[u8],
) -> io::Result<Box<dyn Io>> {
    let name = match name {
        Some(name) => ServerName::try_from(name.to_owned()).map_err(io::Error::other)?,
        None => ServerName::IpAddress(address.ip().into()),
    };
    let config =
        if skip_verify { Ok(pki::external::insecure_client_config()) } else { pki::external::system_client_config() };
    let mut config = config.map_err(io::Error::other)?;
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}
