//! TLS connections to instances.

use crate::transport::Io;
use route_tags::{HostHeader, Rules};
use rustls::pki_types::ServerName;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio_rustls::TlsConnector;

/// The name that an instance is asked for: that of `grpcservername=`, or else that of `host=` without its port.
pub fn server_name(rules: &Rules) -> Option<&str> {
    match (&rules.server_name, &rules.host) {
        (Some(name), _) => Some(name),
        (None, HostHeader::Named(host)) if rules.upstream.has_tls() => {
            host.split(':').next().filter(|name| ServerName::try_from(*name).is_ok())
        }
        (None, _) => None,
    }
}

/// Whether one side has rejected the other's name or certificate.
pub fn is_rejection(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_)))
}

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
