//! Opens a websocket to an allocation's node, through the API.

use anyhow::{Context, Result, bail};
use cli_base::client::{Endpoint, connect_error_text, socket};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection over TCP or a unix socket.
pub(super) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

pub(super) type Socket = WebSocketStream<Box<dyn Connection>>;

/// Returns the connection and the host for its requests.
async fn open_connection<'a>(endpoint: &Endpoint, url: &'a str) -> Result<(Box<dyn Connection>, &'a str)> {
    if let Some(path) = socket::of(url) {
        let stream = UnixStream::connect(path).await.with_context(|| connect_error_text(url))?;
        return Ok((Box::new(stream), "localhost"));
    }
    let tls = endpoint.tls()?;
    let (_, authority) = url.split_once("://").with_context(|| connect_error_text(url))?;
    let unreachable = || connect_error_text(url);
    let host = if authority.rsplit(']').next().is_some_and(|rest| rest.contains(':')) {
        authority.to_owned()
    } else {
        format!("{authority}:{}", if tls.is_some() { 443 } else { 80 })
    };
    let tcp = timeout(CONNECT_TIMEOUT, TcpStream::connect(&host)).await.with_context(unreachable)?;
    let tcp = tcp.with_context(unreachable)?;
    tcp.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok((Box::new(tcp), authority)) };
    let stream = http_client::handshake(tcp, &tls, &host).await.with_context(unreachable)?;
    Ok((Box::new(stream), authority))
}

pub(super) async fn connect(endpoint: &Endpoint, path: &str) -> Result<Socket> {
    let url = endpoint.url();
    let (stream, authority) = open_connection(endpoint, &url).await?;
    let mut request = format!("ws://{authority}{}", endpoint.with_scope(path)).into_client_request()?;
    if let Some(token) = endpoint.token() {
        request.headers_mut().insert("X-Nomad-Token", token.parse()?);
    }
    match tokio_tungstenite::client_async(request, stream).await {
        Ok((socket, _)) => Ok(socket),
        Err(Error::Http(response)) => {
            let reason = response.body().as_deref().map(String::from_utf8_lossy).unwrap_or_default().trim().to_owned();
            bail!("{reason} ({})", response.status())
        }
        Err(error) => Err(error).context("failed to open the session"),
    }
}
