//! Handshakes. They read one record at a time, so that whatever follows the last one stays in the socket.

use crate::net::socket;
use crate::tls::Identity;
use crate::tls::record::{self, Cipher, HEADER_BYTES, KeySchedule, RecordError};
use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::pki_types::{DnsName, ServerName};
use rustls::server::{Acceptor, ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{ConnectionState, EncodeError, EncodeTlsData, UnbufferedStatus};
use rustls::{AlertDescription, CertificateError, ClientConfig, CommonState, ServerConfig};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use traffic::MeshRefusal;

/// Far more than a chain of our certificates takes.
const INCOMING_BYTES_MAX: usize = 64 << 10;
/// The fatal alert `unrecognized_name`, as a record.
const UNRECOGNIZED_NAME: [u8; 7] = [record::ALERT, 3, 3, 0, 2, 2, 112];

/// What is spoken within TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Frames, which carry one connection after another.
    Tunnel,
    /// One connection, after a status byte from the server. For sidecars that limit their connections.
    Single,
    /// One connection and nothing else, as Connect-native programs speak it.
    Native,
}

/// An established connection, without its socket.
pub struct Session {
    pub cipher: Cipher,
    pub protocol: Protocol,
    pub peer: Peer,
}

/// What the peer's certificate says.
#[derive(Clone, Debug)]
pub struct Peer {
    pub identity: Arc<str>,
    pub valid_until: SystemTime,
}

#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Identity(#[from] pki::PeerError),
}

/// A client's first message, by which the server chooses its certificate.
pub struct ClientHello {
    pub server_name: Option<String>,
    /// The protocols of ours that the client offers.
    offered: Vec<Protocol>,
    /// The records that were read. [`Self::accept`] processes them again, once the certificate is chosen.
    records: Vec<u8>,
}

/// The name by which a client asks a node for a service's certificate. It is not encrypted, and a service's name need
/// not be a valid DNS name, so it is a digest.
pub fn server_name(identity: &str) -> String {
    let digest = pki::sha256(identity.as_bytes());
    format!("{:032x}.mesh", u128::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes")))
}

/// Performs the client's side. The caller has to check [`Session::peer`] before it sends anything.
pub async fn connect(
    socket: &mut TcpStream,
    own: &Identity,
    server_name: Option<String>,
    offered: &[Protocol],
) -> Result<Session, HandshakeError> {
    let mut config = ClientConfig::clone(&own.tls.client);
    config.alpn_protocols = offered.iter().filter_map(|protocol| protocol.alpn()).map(<[u8]>::to_vec).collect();
    config.enable_sni = true;
    let name = server_name.and_then(|name| DnsName::try_from(name).ok());
    let name = name.map_or(ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into()), ServerName::DnsName);
    let mut connection = UnbufferedClientConnection::new(Arc::new(config), name)?;
    complete(&mut connection, socket, Vec::new()).await?;

    // rustls only performs the handshake. `record` takes over its keys, and encrypts in the tunnel's own buffers.
    let (protocol, peer) = negotiated(&connection)?;
    let (secrets, schedule) = connection.dangerous_into_kernel_connection()?;
    Ok(Session { cipher: Cipher::new(secrets, KeySchedule::Client(schedule))?, protocol, peer })
}

impl ClientHello {
    /// Reads the ClientHello, and not a byte more.
    pub async fn read(socket: &mut TcpStream) -> Result<Self, HandshakeError> {
        let mut acceptor = Acceptor::default();
        let mut records = Vec::new();
        loop {
            let start = records.len();
            read_record(socket, &mut records).await?;
            let mut unread = &records[start..];
            while !unread.is_empty() {
                acceptor.read_tls(&mut unread)?;
            }
            let Some(accepted) = acceptor.accept().map_err(|(error, _)| error)? else { continue };
            let hello = accepted.client_hello();
            let offered = hello.alpn().into_iter().flatten().filter_map(Protocol::of_alpn).collect();
            return Ok(Self { server_name: hello.server_name().map(str::to_owned), offered, records });
        }
    }

    /// The first of these protocols that the client speaks. One that offers none of ours is a native program.
    pub fn choose(&self, supported: &[Protocol]) -> Option<Protocol> {
        let offered = if self.offered.is_empty() { &[Protocol::Native][..] } else { &self.offered };
        supported.iter().copied().find(|protocol| offered.contains(protocol))
    }

    /// Performs the rest of the server's side.
    pub async fn accept(
        self,
        socket: &mut TcpStream,
        own: &Identity,
        protocol: Protocol,
    ) -> Result<Session, HandshakeError> {
        let mut config = ServerConfig::clone(&own.tls.server);
        config.alpn_protocols = protocol.alpn().map(<[u8]>::to_vec).into_iter().collect();
        let mut connection = UnbufferedServerConnection::new(Arc::new(config))?;
        complete(&mut connection, socket, self.records).await?;
        let (protocol, peer) = negotiated(&connection)?;
        let (secrets, schedule) = connection.dangerous_into_kernel_connection()?;
        Ok(Session { cipher: Cipher::new(secrets, KeySchedule::Server(schedule))?, protocol, peer })
    }

    /// Tells the client that there is no certificate for the name.
    pub async fn decline(self, socket: &mut TcpStream) {
        let _ = socket.write_all(&UNRECOGNIZED_NAME).await;
    }
}

impl Protocol {
    fn alpn(self) -> Option<&'static [u8]> {
        match self {
            Self::Tunnel => Some(b"meshctl-tunnel/1"),
            Self::Single => Some(b"meshctl-connect/1"),
            Self::Native => None,
        }
    }

    fn of_alpn(name: &[u8]) -> Option<Self> {
        [Self::Tunnel, Self::Single].into_iter().find(|protocol| protocol.alpn() == Some(name))
    }
}

impl HandshakeError {
    /// Why this side has refused the peer's certificate, if it has.
    pub fn refusal(&self) -> Option<MeshRefusal> {
        use CertificateError::{Expired, ExpiredContext};
        match self {
            Self::Tls(rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. })) => {
                Some(MeshRefusal::ExpiredCertificate)
            }
            Self::Tls(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented)
            | Self::Identity(_) => Some(MeshRefusal::UntrustedCertificate),
            _ => None,
        }
    }

    /// Whether the peer has merely closed the connection, as port scanners and TCP health checks do.
    pub fn is_closed_by_peer(&self) -> bool {
        matches!(self, Self::Io(error) if socket::is_closed_by_peer(error))
    }

    /// Whether the server has called [`ClientHello::decline`].
    pub fn is_declined(&self) -> bool {
        matches!(self, Self::Tls(rustls::Error::AlertReceived(AlertDescription::UnrecognisedName)))
    }
}

fn negotiated(connection: &CommonState) -> Result<(Protocol, Peer), HandshakeError> {
    let leaf = connection.peer_certificates().and_then(<[_]>::first).ok_or(rustls::Error::NoCertificatesPresented)?;
    let peer = Peer { identity: pki::service_of(leaf)?.service_key().into(), valid_until: pki::valid_until(leaf)? };
    Ok((connection.alpn_protocol().and_then(Protocol::of_alpn).unwrap_or(Protocol::Native), peer))
}

/// Either side of a handshake.
trait Side {
    type Data;

    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data>;

    fn state(&self) -> &CommonState;
}

impl Side for UnbufferedClientConnection {
    type Data = ClientConnectionData;

    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(incoming)
    }

    fn state(&self) -> &CommonState {
        self
    }
}

impl Side for UnbufferedServerConnection {
    type Data = ServerConnectionData;

    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(incoming)
    }

    fn state(&self) -> &CommonState {
        self
    }
}

/// Exchanges records with the peer until the handshake is over. `incoming` holds what has been read already.
async fn complete(side: &mut impl Side, socket: &mut TcpStream, mut incoming: Vec<u8>) -> Result<(), HandshakeError> {
    loop {
        let mut outgoing = Vec::new();
        let advanced = advance(side, &mut incoming, &mut outgoing);
        // After an error, there may be an alert that tells the peer why.
        while advanced.is_err() && side.state().wants_write() {
            let Ok(ConnectionState::EncodeTlsData(record)) = side.process(&mut incoming).state else { break };
            encode(record, &mut outgoing)?;
        }
        let sent = socket.write_all(&outgoing).await;
        advanced?;
        sent?;
        if !side.state().is_handshaking() {
            return Ok(());
        }
        read_record(socket, &mut incoming).await?;
    }
}

/// Processes what has arrived, until the peer has to send more.
fn advance(side: &mut impl Side, incoming: &mut Vec<u8>, outgoing: &mut Vec<u8>) -> Result<(), HandshakeError> {
    loop {
        let UnbufferedStatus { discard, state } = side.process(incoming);
        let is_blocked = match state? {
            ConnectionState::EncodeTlsData(record) => encode(record, outgoing).map(|()| false)?,
            ConnectionState::TransmitTlsData(records) => {
                records.done();
                false
            }
            ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => true,
            _ => return Err(RecordError::Invalid.into()),
        };
        incoming.drain(..discard);
        if is_blocked {
            return Ok(());
        }
    }
}

fn encode<Data>(mut record: EncodeTlsData<'_, Data>, outgoing: &mut Vec<u8>) -> io::Result<()> {
    if let Err(EncodeError::InsufficientSize(needed)) = record.encode(&mut []) {
        let start = outgoing.len();
        outgoing.resize(start + needed.required_size, 0);
        record.encode(&mut outgoing[start..]).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Appends one record. Memory is taken only for what has arrived, as anybody may start a handshake.
async fn read_record(socket: &mut TcpStream, records: &mut Vec<u8>) -> Result<(), HandshakeError> {
    let mut header = [0; HEADER_BYTES];
    socket.read_exact(&mut header).await?;
    let length = record::length_of(&header)?.filter(|length| records.len() + length <= INCOMING_BYTES_MAX);
    let body = length.ok_or(RecordError::Invalid)? - HEADER_BYTES;
    records.extend_from_slice(&header);
    if socket.take(body as u64).read_to_end(records).await? < body {
        return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
    }
    Ok(())
}
