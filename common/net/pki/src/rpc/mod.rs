//! The gRPC channel on which servers and agents call servers.

pub(crate) mod connector;
pub(crate) mod pool;
pub(crate) mod silence;

use connector::Connector;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use silence::{PING_TIMEOUT, Patience, SilenceLimit, Watched};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

/// Maximum size of a gRPC message, on both ends: a catalog snapshot must fit.
pub const RPC_MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum number of concurrent calls on a connection. The connection's window covers the full windows
/// of that many streams, so responses and uploads that nobody reads do not block other calls.
pub const SHARED_CALLS_MAX: u32 = 128;
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;
pub const CONNECTION_WINDOW_BYTES: u32 = SHARED_CALLS_MAX * STREAM_WINDOW_BYTES;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the TCP connection. A machine that does not answer two SYNs is down, and other servers are
/// waiting to be tried. A busy one still answers, and has the rest of [`CONNECT_TIMEOUT`] for the TLS
/// handshake.
const TCP_TIMEOUT: Duration = Duration::from_millis(1200);
const PING_INTERVAL: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A channel to the server at `address`, whose certificate must have `name`: [`crate::SERVER_NAME`] accepts
/// any server, [`crate::server_name`] a certain one. It connects at first use and reconnects after a loss;
/// pings detect a dead peer within 3 s.
pub fn channel(address: SocketAddr, name: &str, config: Arc<ClientConfig>) -> Result<Channel, InvalidServerName> {
    patient_channel(address, name, config, Patience::default())
}

/// Like [`channel`], but the peer may be silent for longer.
pub fn patient_channel(
    address: SocketAddr,
    name: &str,
    config: Arc<ClientConfig>,
    patience: Patience,
) -> Result<Channel, InvalidServerName> {
    let name = ServerName::try_from(name.to_owned()).map_err(|_| InvalidServerName(name.to_owned()))?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| InvalidServerName(address.to_string()))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true);
    let tls = TlsConnector::from(config);
    Ok(Connector::new(move || connect(address, name.clone(), tls.clone(), patience.clone())).connect_lazy(&endpoint))
}

#[derive(Debug, thiserror::Error)]
#[error("invalid server name or address `{0}`")]
pub struct InvalidServerName(String);

/// Connects by TCP and then TLS with our own configuration, as tonic's would also accept TLS 1.2.
async fn connect(
    address: SocketAddr,
    name: ServerName<'static>,
    tls: TlsConnector,
    patience: Patience,
) -> io::Result<Watched<TlsStream<TcpStream>>> {
    let tcp = tokio::time::timeout(TCP_TIMEOUT, TcpStream::connect(address)).await??;
    tcp.set_nodelay(true)?;
    let stream = tls.connect(name, tcp).await?;
    Ok(Watched { stream, silence: SilenceLimit::with_patience(SILENCE_MAX, patience) })
}
