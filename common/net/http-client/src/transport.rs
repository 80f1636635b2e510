//! Connections: TCP, directly or through a proxy, and TLS on top.

use crate::error::within;
use crate::proxy::Proxy;
use crate::{Error, Proxies};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;

/// Default time limit for sending a request and receiving the head of its response.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The head start of each address before the next one.
const ATTEMPT_DELAY: Duration = Duration::from_millis(300);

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
    handshake_boxed(Box::new(stream), tls, name).await.map_err(Error::Tls)
}

type Handshake = Pin<Box<dyn Future<Output = io::Result<Box<dyn Io>>> + Send>>;

/// Neither generic nor `async` nor inlined, or each calling crate would compile the TLS stream again.
#[inline(never)]
fn handshake_boxed(stream: Box<dyn Io>, tls: &Tls, name: ServerName<'static>) -> Handshake {
    let connecting = TlsConnector::from(Arc::clone(&tls.config)).connect(name, stream);
    Box::pin(async move {
        let stream: Box<dyn Io> = Box::new(connecting.await?);
        Ok(stream)
    })
}

pub(crate) async fn dial_proxy(proxy: &Proxy) -> Result<TcpStream, Error> {
    dial(&proxy.host, proxy.port).await.map_err(|error| proxy.error(error))
}

async fn dial(host: &str, port: u16) -> Result<TcpStream, Error> {
    let connecting = async { connect_to_any(lookup_host((host, port)).await?.collect()).await };
    within(CONNECT_TIMEOUT, "connecting", async { connecting.await.map_err(Error::Connect) }).await
}

/// Tries the addresses side by side, each a moment after the one before, so that a silent one hides no other (RFC 8305).
async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut untried = alternate_families(addresses).into_iter();
    let mut attempts = JoinSet::new();
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(TcpStream::connect(address));
        }
        tokio::select! {
            ended = attempts.join_next() => match ended.transpose()? {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = sleep(ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
}

/// Keeps the resolver's order within each family, and its first choice.
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_is_ipv4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    let (preferred, others): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|it| it.is_ipv4() == first_is_ipv4);
    let rounds = 0..preferred.len().max(others.len());
    rounds.flat_map(|round| [preferred.get(round), others.get(round)]).flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_next_one() {
        // A listener whose queue is full ignores further connections.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let silent = socket.listen(0).unwrap();
        let _queued = TcpStream::connect(silent.local_addr().unwrap()).await.unwrap();
        let working = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [&silent, &working].map(|listener| listener.local_addr().unwrap());
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, connect_to_any(addresses.into())).await.unwrap().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), addresses[1]);
    }
}
