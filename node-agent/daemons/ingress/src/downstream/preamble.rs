//! Reads what precedes the requests of a connection: the PROXY protocol header of a load balancer, and the TLS
//! ClientHello with the server name.

use crate::transport::{Connection, Socket, Stream};
use route_tags::proxy_protocol::{BYTES_MAX, Endpoints, Header};
use rustls::ServerConfig;
use rustls::server::{Accepted, Acceptor};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_rustls::StartHandshake;
use tokio_rustls::server::TlsStream;

/// Maximum size of a ClientHello. With post-quantum keys, browsers send about 2 KiB.
const HELLO_BYTES_MAX: usize = 16 << 10;
/// Interval for peeking at an incomplete PROXY header, which load balancers send in one piece.
const PEEK_INTERVAL: Duration = Duration::from_millis(10);
/// A fatal alert: `unrecognized_name` (RFC 6066 section 3), in a record of TLS 1.2, which all versions read.
const UNRECOGNIZED_NAME_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// Reads the PROXY protocol header. Returns `None` for the load balancer's own connections, which name no client.
pub async fn read_proxy_header(stream: &mut TcpStream) -> io::Result<Option<Endpoints>> {
    let mut seen = [0; BYTES_MAX];
    loop {
        // Peek, and then consume exactly the header, so that the bytes after it stay in the socket.
        let length = stream.peek(&mut seen).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match Header::parse(&seen[..length]).map_err(io::Error::other)? {
            Some(header) => {
                copy(&mut stream.take(header.length as u64), &mut sink()).await?;
                return Ok(header.endpoints);
            }
            None => sleep(PEEK_INTERVAL).await,
        }
    }
}

/// Skips an optional PROXY protocol header. No health check request begins with the same byte.
pub async fn skip_proxy_header(stream: &mut TcpStream) -> io::Result<()> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    if matches!(first, [b'\r' | b'P']) {
        read_proxy_header(stream).await?;
    }
    Ok(())
}

/// A connection whose ClientHello has been read, but not answered.
pub struct PendingHandshake {
    stream: TcpStream,
    accepted: Accepted,
    /// Everything that the client has sent, which the instance must get if the connection is passed through.
    sent: Vec<u8>,
}

impl PendingHandshake {
    /// Reads the ClientHello, which may span several segments. Clients that send anything else get an alert.
    pub async fn read(mut stream: TcpStream) -> io::Result<Self> {
        let mut acceptor = Acceptor::default();
        let mut sent = Vec::new();
        while sent.len() < HELLO_BYTES_MAX {
            let before = sent.len();
            sent.reserve(2048);
            if stream.read_buf(&mut sent).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            // Feed the new bytes to rustls, which may take them in several parts.
            let mut fresh = &sent[before..];
            while !fresh.is_empty() {
                if acceptor.read_tls(&mut fresh)? == 0 {
                    return Err(io::ErrorKind::InvalidData.into());
                }
            }
            match acceptor.accept() {
                Ok(Some(accepted)) => return Ok(Self { stream, accepted, sent }),
                Ok(None) => {}
                Err((error, mut alert)) => {
                    let mut answer = Vec::new();
                    alert.write_all(&mut answer)?;
                    stream.write_all(&answer).await?;
                    return Err(io::Error::other(error));
                }
            }
        }
        Err(io::Error::other("the ClientHello is too large"))
    }

    pub fn server_name(&self) -> Option<String> {
        self.accepted.client_hello().server_name().map(str::to_owned)
    }

    /// Terminates TLS with one of our certificates.
    pub async fn accept(self, tls: Arc<ServerConfig>) -> io::Result<TlsStream<TcpStream>> {
        StartHandshake::from_parts(self.accepted, self.stream).into_stream(tls).await
    }

    /// Returns the connection and the bytes read so far, for passthrough.
    pub fn into_passthrough(self) -> Connection {
        Connection::with_read_ahead(Stream::Tcp(Socket::new(self.stream)), &self.sent)
    }

    /// Tells the client that its server name is unknown here.
    pub async fn refuse(mut self) -> io::Result<()> {
        self.stream.write_all(&UNRECOGNIZED_NAME_ALERT).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn health_checks_come_with_a_header_or_without() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for sent in ["GET /health", "PROXY UNKNOWN\r\nGET /health", "\r\n\r\n\0\r\nQUIT\n\x20\0\0\0GET /health"] {
            let mut balancer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            balancer.write_all(sent.as_bytes()).await.unwrap();
            drop(balancer);
            let (mut stream, _) = listener.accept().await.unwrap();
            skip_proxy_header(&mut stream).await.unwrap();
            let mut rest = String::new();
            stream.read_to_string(&mut rest).await.unwrap();
            assert_eq!(rest, "GET /health", "{sent:?}");
        }
    }
}
