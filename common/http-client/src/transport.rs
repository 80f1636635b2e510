//! Connections: TCP, directly or through a proxy, and TLS on top.

use crate::error::within;
use crate::proxy::Proxy;
use crate::{Error, Proxies, RESPONSE_TIMEOUT};
use hyper::Uri;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A byte stream, with or without TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// How to verify a server.
#[derive(Clone, Debug)]
pub struct Tls {
    pub config: Arc<ClientConfig>,
    /// The name that its certificate must have, if that is not the host's.
    pub server_name: Option<ServerName<'static>>,
}

impl Tls {
    /// Trusts the system's CAs.
    pub fn system() -> Result<Self, Error> {
        Ok(Self { config: Arc::new(pki::external::system_client_config()?), server_name: None })
    }

    /// Accepts any certificate.
    pub fn insecure() -> Self {
        Self { config: Arc::new(pki::external::insecure_client_config()), server_name: None }
    }
}

/// [`connect`], followed by a [`handshake`] if `tls` is set.
pub async fn open(proxies: &Proxies, tls: Option<&Tls>, host: &str, port: u16) -> Result<Box<dyn Io>, Error> {
    let stream = connect(proxies, tls.is_some(), host, port).await?;
    match tls {
        Some(tls) => handshake(stream, tls, host).await,
        None => Ok(Box::new(stream)),
    }
}

/// Opens a TCP connection to a host, through a tunnel if a proxy applies to it. An IPv6 `host` has no brackets.
pub async fn connect(proxies: &Proxies, is_tls: bool, host: &str, port: u16) -> Result<TcpStream, Error> {
    let Some(proxy) = proxies.select(is_tls, host, port)? else { return dial(host, port).await };
    let mut stream = dial_proxy(&proxy).await?;
    let tunnel = within(RESPONSE_TIMEOUT, "waiting for a tunnel", proxy.tunnel(&mut stream, host, port)).await;
    tunnel.map_err(|error| proxy.error(error))?;
    Ok(stream)
}

/// Performs the TLS handshake on a connection to `host`.
pub async fn handshake(stream: impl Io + 'static, tls: &Tls, host: &str) -> Result<Box<dyn Io>, Error> {
    let name = match &tls.server_name {
        Some(name) => name.clone(),
        None => ServerName::try_from(host.to_owned()).map_err(|_| Error::InvalidServerName(host.to_owned()))?,
    };
    let stream = TlsConnector::from(Arc::clone(&tls.config)).connect(name, stream).await;
    Ok(Box::new(stream.map_err(Error::Tls)?))
}

pub(crate) async fn dial_proxy(proxy: &Proxy) -> Result<TcpStream, Error> {
    dial(&proxy.host, proxy.port).await.map_err(|error| proxy.error(error))
}

async fn dial(host: &str, port: u16) -> Result<TcpStream, Error> {
    within(CONNECT_TIMEOUT, "connecting", async { TcpStream::connect((host, port)).await.map_err(Error::Connect) })
        .await
}

/// `host[:port]`, without credentials.
pub(crate) fn authority(uri: &Uri) -> &str {
    uri.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default()
}

/// Where to connect for a URL. Other schemes and invalid ports are rejected, not replaced by defaults.
pub(crate) fn host_and_port(uri: &Uri) -> Result<(String, u16), Error> {
    let default = match uri.scheme_str() {
        Some("https") => 443,
        Some("http") => 80,
        _ => return Err(Error::InvalidUrl("expected http:// or https://")),
    };
    let host = uri.host().filter(|host| !host.is_empty()).ok_or(Error::InvalidUrl("it has no host"))?;
    let port = match authority(uri).strip_prefix(host) {
        Some("" | ":") => default,
        _ => uri.port_u16().ok_or(Error::InvalidUrl("expected a port from 0 to 65535"))?,
    };
    Ok((host.trim_matches(['[', ']']).to_owned(), port))
}
