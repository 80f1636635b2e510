//! The connection to a receiver. It is opened when needed, and again after an error.

use futures::FutureExt;
use http_client::{Io, Proxies, ServerName, Tls};
use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UdpSocket, UnixDatagram, lookup_host};
use tokio::time::{sleep, timeout};

/// UDP has no flow control, so a pause follows this many datagrams, which a receiver's default buffer holds.
const UDP_BURST: usize = 32;
const UDP_PAUSE: Duration = Duration::from_millis(1);
/// How long a new TLS connection is watched. In TLS 1.3, a server rejects a client's certificate after the handshake.
const TLS_REJECTION_WAIT: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transport {
    Udp {
        host: String,
        port: u16,
    },
    Tcp {
        host: String,
        port: u16,
        tls: Option<TlsFiles>,
    },
    /// A datagram socket.
    Unix(PathBuf),
}

impl From<config::SyslogEndpoint> for Transport {
    fn from(endpoint: config::SyslogEndpoint) -> Self {
        match endpoint {
            config::SyslogEndpoint::Udp { host, port } => Self::Udp { host, port },
            config::SyslogEndpoint::Tcp { host, port, tls } => Self::Tcp { host, port, tls: tls.map(TlsFiles::from) },
            config::SyslogEndpoint::Unix(path) => Self::Unix(path),
        }
    }
}

/// The files are read for each connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// A client certificate and its key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The name that the receiver's certificate must have, if that is not the host's.
    pub server_name: Option<String>,
}

impl From<config::ClientTls> for TlsFiles {
    fn from(config::ClientTls { ca_file, certificate, server_name }: config::ClientTls) -> Self {
        Self { ca_file, certificate, server_name }
    }
}

/// The message includes the cause, because it is logged as one line.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Connect(#[from] http_client::Error),
    #[error("failed to connect to {address}: {cause}")]
    Socket { address: String, cause: io::Error },
    #[error("the receiver closed the connection after the TLS handshake; check the client certificate")]
    Rejected,
    #[error("failed to send: {0}")]
    Send(#[from] io::Error),
    #[error("timed out sending after {} s", .0.as_secs_f64())]
    Timeout(Duration),
}

pub struct Sender {
    transport: Transport,
    timeout: Duration,
    connection: Option<Connection>,
}

enum Connection {
    Udp(UdpSocket),
    Unix(UnixDatagram),
    Stream(Box<dyn Io>),
}

impl Transport {
    /// The size of message that receivers take by default: what RFC 5426 recommends for UDP, or else rsyslog's limit.
    pub fn message_bytes_max(&self) -> usize {
        if matches!(self, Self::Udp { .. }) { 2048 } else { 8000 }
    }
}

impl Sender {
    /// `timeout` limits each call of [`Self::send`].
    pub fn new(transport: Transport, timeout: Duration) -> Self {
        Self { transport, timeout, connection: None }
    }

    /// Sends the messages. After an error, those that may not have arrived are left. Syslog has no acknowledgements, so
    /// what was sent just before a receiver failed may be lost, or arrive twice.
    pub async fn send(&mut self, messages: &mut VecDeque<Vec<u8>>) -> Result<(), Error> {
        let limit = self.timeout;
        let attempt = async {
            let open = self.connection.take().and_then(Connection::unless_closed);
            let mut connection = match open {
                Some(connection) => connection,
                None => Connection::open(&self.transport).await?,
            };
            connection.send(messages).await?;
            self.connection = Some(connection);
            Ok(())
        };
        timeout(limit, attempt).await.map_err(|_| Error::Timeout(limit))?
    }
}

impl Connection {
    async fn open(transport: &Transport) -> Result<Self, Error> {
        let failed = |address: String| |cause| Error::Socket { address, cause };
        match transport {
            Transport::Udp { host, port } => open_udp(host, *port).await.map_err(failed(format!("{host}:{port}"))),
            Transport::Unix(path) => open_unix(path).map_err(failed(path.display().to_string())),
            Transport::Tcp { host, port, tls } => {
                let tls = tls.as_ref().map(TlsFiles::load).transpose()?;
                let mut stream = http_client::open(&Proxies::default(), tls.as_ref(), host, *port).await?;
                if tls.is_some() && timeout(TLS_REJECTION_WAIT, closed(&mut stream)).await.is_ok() {
                    return Err(Error::Rejected);
                }
                Ok(Self::Stream(stream))
            }
        }
    }

    /// The first write to a connection that the receiver has closed would succeed, and be lost.
    fn unless_closed(mut self) -> Option<Self> {
        let is_closed = if let Self::Stream(stream) = &mut self { closed(stream).now_or_never() } else { None };
        is_closed.is_none().then_some(self)
    }

    async fn send(&mut self, messages: &mut VecDeque<Vec<u8>>) -> io::Result<()> {
        while let Some(message) = messages.front() {
            match self {
                Self::Stream(stream) => {
                    stream.write_all(&frames(messages)).await?;
                    stream.flush().await?;
                    messages.clear();
                }
                Self::Unix(socket) => {
                    socket.send(message).await?;
                    messages.pop_front();
                }
                Self::Udp(socket) => {
                    socket.send(message).await?;
                    // Where ICMP is fast, as on this machine, it has already told that nothing listens.
                    socket.take_error()?.map_or(Ok(()), Err)?;
                    messages.pop_front();
                    if messages.len().is_multiple_of(UDP_BURST) {
                        sleep(UDP_PAUSE).await;
                    }
                }
            }
        }
        Ok(())
    }
}

impl TlsFiles {
    fn load(&self) -> Result<Tls, http_client::Error> {
        let config = pki::external::client_config(self.ca_file.as_deref(), self.certificate.as_ref())?;
        let parse = |name: &String| {
            ServerName::try_from(name.clone()).map_err(|_| http_client::Error::InvalidServerName(name.clone()))
        };
        Ok(Tls { config: Arc::new(config), server_name: self.server_name.as_ref().map(parse).transpose()? })
    }
}

async fn open_udp(host: &str, port: u16) -> io::Result<Connection> {
    // Nothing tells whether an address works, and more receivers listen on IPv4.
    let address = lookup_host((host, port)).await?.min_by_key(SocketAddr::is_ipv6).ok_or(io::ErrorKind::NotFound)?;
    let any = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(address).await?;
    Ok(Connection::Udp(socket))
}

fn open_unix(path: &Path) -> io::Result<Connection> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    Ok(Connection::Unix(socket))
}

/// Resolves when the receiver has closed the connection. Receivers send nothing else.
async fn closed(stream: &mut Box<dyn Io>) {
    while let Ok(1..) = stream.read(&mut [0; 256]).await {}
}

/// Octet counting (RFC 6587, section 3.4.1).
fn frames(messages: &VecDeque<Vec<u8>>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for message in messages {
        bytes.extend_from_slice(format!("{} ", message.len()).as_bytes());
        bytes.extend_from_slice(message);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::PrivateKeyDer;
    use tokio::net::TcpListener;

    const DEADLINE: Duration = Duration::from_secs(30);

    fn messages(texts: &[&str]) -> VecDeque<Vec<u8>> {
        texts.iter().map(|text| text.as_bytes().to_vec()).collect()
    }

    async fn listen(tls: Option<TlsFiles>) -> (TcpListener, Sender) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let transport =
            Transport::Tcp { host: "127.0.0.1".to_owned(), port: listener.local_addr().unwrap().port(), tls };
        (listener, Sender::new(transport, DEADLINE))
    }

    async fn expect(stream: &mut impl Io, expected: &str) {
        let mut bytes = vec![0; expected.len()];
        timeout(DEADLINE, stream.read_exact(&mut bytes)).await.unwrap().unwrap();
        assert_eq!(String::from_utf8(bytes).unwrap(), expected);
    }

    #[tokio::test]
    async fn a_closed_connection_is_replaced_before_anything_is_lost() {
        let (listener, mut sender) = listen(None).await;
        sender.send(&mut messages(&["one", "€"])).await.unwrap();
        expect(&mut listener.accept().await.unwrap().0, "3 one3 €").await;
        let Some(Connection::Stream(stream)) = &mut sender.connection else { panic!("expected a connection") };
        timeout(DEADLINE, closed(stream)).await.unwrap();
        sender.send(&mut messages(&["two"])).await.unwrap();
        expect(&mut timeout(DEADLINE, listener.accept()).await.unwrap().unwrap().0, "3 two").await;
    }

    #[tokio::test]
    async fn messages_wait_for_an_absent_or_slow_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut sender = Sender::new(Transport::Unix(path.clone()), Duration::from_millis(20));
        let mut left: VecDeque<_> = (0..20_000_u32).map(|number| number.to_be_bytes().to_vec()).collect();
        assert!(matches!(sender.send(&mut left).await, Err(Error::Socket { .. })));
        let receiver = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
        receiver.set_nonblocking(true).unwrap();
        assert!(matches!(sender.send(&mut left).await, Err(Error::Timeout(_))));
        let arrived = std::iter::from_fn(|| receiver.recv(&mut [0; 4]).ok()).count();
        assert_eq!(left[0], (arrived as u32).to_be_bytes());
    }

    #[tokio::test]
    async fn each_message_is_one_udp_datagram() {
        let receiver = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let transport = Transport::Udp { host: "127.0.0.1".to_owned(), port: receiver.local_addr().unwrap().port() };
        Sender::new(transport, DEADLINE).send(&mut messages(&["one", "two"])).await.unwrap();
        for expected in [b"one", b"two"] {
            let mut bytes = [0; 16];
            let count = timeout(DEADLINE, receiver.recv(&mut bytes)).await.unwrap().unwrap();
            assert_eq!(&bytes[..count], expected);
        }
    }

    #[tokio::test]
    async fn the_receivers_certificate_is_verified() {
        let dir = tempfile::tempdir().unwrap();
        let server = rcgen::generate_simple_self_signed(["logs.test".to_owned()]).unwrap();
        std::fs::write(dir.path().join("ca.pem"), server.cert.pem()).unwrap();
        let key = PrivateKeyDer::Pkcs8(server.signing_key.serialize_der().into());
        let config = rustls::ServerConfig::builder_with_provider(pki::external::provider());
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = Arc::new(config.with_single_cert(vec![server.cert.der().clone()], key).unwrap());
        for (name, is_valid) in [("other.test", false), ("logs.test", true)] {
            let ca_file = Some(dir.path().join("ca.pem"));
            let server_name = Some(name.to_owned());
            let (listener, mut sender) = listen(Some(TlsFiles { ca_file, server_name, certificate: None })).await;
            let acceptor = tokio_rustls::TlsAcceptor::from(Arc::clone(&config));
            let mut left = messages(&["one"]);
            let accept = async { acceptor.accept(listener.accept().await?.0).await };
            let (sent, accepted) = tokio::join!(sender.send(&mut left), accept);
            assert_eq!((sent.is_ok(), left.is_empty()), (is_valid, is_valid), "{sent:?}");
            if is_valid {
                expect(&mut accepted.unwrap(), "3 one").await;
            }
        }
    }
}
