//! TLS for an HTTP API. The same port may accept plain HTTP from loopback; all other clients must use TLS.

use axum::http::StatusCode;
use parking_lot::RwLock;
use pki::{CertificateError, Certificates};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a client's first byte; the same as for an idle connection between two requests.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(120);
/// The first byte of every TLS connection: the record type "handshake" (RFC 8446, section 5.1).
const HANDSHAKE: u8 = 22;

/// In the server's order of preference (RFC 7301). Clients that offer both get HTTP/1.1, which websockets need.
const PROTOCOLS: [&str; 2] = ["http/1.1", HTTP2];
const HTTP2: &str = "h2";
/// The start of the HTTP/2 connection preface (RFC 9113, section 3.4). No HTTP/1 request starts like this.
const PREFACE: &[u8; 3] = b"PRI";
const PREFACE_PEEKS_MAX: usize = 100;

/// Marks a request that came over TLS.
#[derive(Clone, Copy)]
pub struct TlsConnection {
    /// Whether the client has presented a certificate that the configuration requires.
    pub is_verified: bool,
}

/// The files with a server's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// If set, clients must present a certificate from one of the CAs in this file.
    pub authorities: Option<PathBuf>,
}

/// Why an API must not listen at an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InsecureListenerError {
    #[error(
        "{0} is not a loopback address, and remote clients require TLS; add a `tls` block with `http = true`, \
         `cert_file` and `key_file` to the configuration, or set `server.auto_tls` on a server"
    )]
    WithoutTls(SocketAddr),
    #[error(
        "{0} is not a loopback address, and without ACLs every client would have full access; keep \
         `acl` enabled, or set `verify_https_client` and `ca_file` in `tls`"
    )]
    WithoutTokens(SocketAddr),
    #[error("invalid response header `{0}`: its name or value is not allowed in HTTP, or meshctl sets it itself")]
    ResponseHeader(String),
}

impl TlsFiles {
    pub fn read(&self) -> Result<Tls, CertificateError> {
        self.serve(Certificates::pair(&self.certificate, &self.key)?)
    }

    /// For a certificate that is yet to be issued. The first handshake after that reads it.
    pub fn read_later(&self) -> Result<Tls, CertificateError> {
        self.serve(Certificates::expected_pair(&self.certificate, &self.key))
    }

    fn serve(&self, certificates: Certificates) -> Result<Tls, CertificateError> {
        let acceptor = self.build_acceptor(&certificates)?;
        Ok(Tls { files: self.clone(), certificates, acceptor: Arc::new(RwLock::new(acceptor)) })
    }

    fn build_acceptor(&self, certificates: &Certificates) -> Result<Acceptor, CertificateError> {
        let ca_modified = self.modified();
        let config = match &self.authorities {
            Some(file) => certificates.server_with_client_auth(&PROTOCOLS, file)?,
            None => certificates.server(&PROTOCOLS),
        };
        Ok(Acceptor { acceptor: TlsAcceptor::from(Arc::new(config)), ca_modified })
    }

    /// The modification time of the client CA file.
    fn modified(&self) -> Option<SystemTime> {
        fs::metadata(self.authorities.as_ref()?).and_then(|file| file.modified()).ok()
    }

    /// Checks whether an API with this certificate may listen at the address.
    pub fn check(tls: Option<&Self>, address: SocketAddr, needs_tokens: bool) -> Result<(), InsecureListenerError> {
        match tls {
            _ if address.ip().is_loopback() => Ok(()),
            None => Err(InsecureListenerError::WithoutTls(address)),
            Some(tls) if !needs_tokens && tls.authorities.is_none() => {
                Err(InsecureListenerError::WithoutTokens(address))
            }
            Some(_) => Ok(()),
        }
    }
}

/// A server's loaded TLS configuration.
#[derive(Clone)]
pub struct Tls {
    files: TlsFiles,
    certificates: Certificates,
    acceptor: Arc<RwLock<Acceptor>>,
}

struct Acceptor {
    acceptor: TlsAcceptor,
    ca_modified: Option<SystemTime>,
}

/// Whether a plain connection starts with the HTTP/2 preface. Consumes nothing.
pub(crate) async fn begins_http2(tcp: &TcpStream) -> bool {
    let mut first = [0; PREFACE.len()];
    for _ in 0..PREFACE_PEEKS_MAX {
        match tokio::time::timeout(FIRST_BYTE_TIMEOUT, tcp.peek(&mut first)).await {
            Ok(Ok(read @ 1..)) if first[..read] == PREFACE[..read] => {
                if read == first.len() {
                    return true;
                } else {
                    // The rest is on its way.
                    tokio::time::sleep(Duration::from_millis(10)).await
                }
            }
            _ => return false,
        }
    }
    false
}

/// Whether a client and this server have agreed on HTTP/2.
pub(crate) fn chose_http2(stream: &TlsStream<TcpStream>) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(HTTP2.as_bytes())
}

/// The transport of an accepted connection.
pub(crate) enum Transport {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    /// The handshake failed, or a remote client sent plain HTTP.
    Rejected,
}

impl Tls {
    /// Reloads the files that have changed; what cannot be loaded stays in use. Returns the errors that are not in
    /// `reported`, and replaces that with all current ones.
    pub(crate) fn reload(&self, reported: &mut Vec<String>) -> Vec<String> {
        if self.certificates.is_empty() {
            return Vec::new();
        }
        let renewed = [self.certificates.reload(), self.reload_client_cas()];
        let problems = renewed.into_iter().filter_map(Result::err).map(|error| error.to_string());
        let before = std::mem::replace(reported, problems.collect());
        reported.iter().filter(|problem| !before.contains(problem)).cloned().collect()
    }

    fn reload_client_cas(&self) -> Result<(), CertificateError> {
        let known = self.acceptor.read().ca_modified;
        if self.files.modified() != known {
            let fresh = self.files.build_acceptor(&self.certificates)?;
            *self.acceptor.write() = fresh;
        }
        Ok(())
    }

    /// The extension for requests that arrive over TLS.
    pub(crate) fn request_extension(&self) -> TlsConnection {
        TlsConnection { is_verified: self.files.authorities.is_some() }
    }

    /// Returns `None` if the client sent nothing.
    pub(crate) async fn accept(
        &self,
        mut tcp: TcpStream,
        peer: IpAddr,
        allows_plain: bool,
        handshake_timeout: Option<Duration>,
    ) -> Option<Transport> {
        let mut first = [0];
        if tokio::time::timeout(FIRST_BYTE_TIMEOUT, tcp.peek(&mut first)).await.ok()?.ok()? == 0 {
            return None;
        }
        if first == [HANDSHAKE] {
            if self.certificates.is_empty()
                && let Err(error) = self.certificates.reload()
            {
                tracing::debug!(%peer, %error, "the API has no certificate yet");
            }
            let acceptor = self.acceptor.read().acceptor.clone();
            let limit = handshake_timeout.unwrap_or(HANDSHAKE_TIMEOUT);
            return Some(match tokio::time::timeout(limit, acceptor.accept(tcp)).await {
                Ok(Ok(stream)) => Transport::Tls(Box::new(stream)),
                Ok(Err(error)) => {
                    tracing::debug!(%peer, %error, "TLS handshake failed");
                    Transport::Rejected
                }
                Err(_) => {
                    tracing::debug!(%peer, "TLS handshake timed out");
                    Transport::Rejected
                }
            });
        }
        if allows_plain {
            return Some(Transport::Plain(tcp));
        }
        let _ = tcp.write_all(plaintext_rejection(peer).as_bytes()).await;
        Some(Transport::Rejected)
    }
}

fn plaintext_rejection(peer: IpAddr) -> String {
    let text = if peer.to_canonical().is_loopback() {
        // The words of Go's HTTP server, which clients look for.
        "Client sent an HTTP request to an HTTPS server.\n"
    } else {
        "plain HTTP is only accepted from loopback; use https://\n"
    };
    let status = StatusCode::BAD_REQUEST;
    let length = text.len();
    format!(
        "HTTP/1.1 {status}\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{text}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_cas_reload_independently_and_errors_are_reported_once() {
        let dir = tempfile::tempdir().unwrap();
        let [certificate, key, authorities] = ["c.pem", "k.pem", "ca.pem"].map(|name| dir.path().join(name));
        let generated = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
        fs::write(&key, generated.signing_key.serialize_pem()).unwrap();
        for file in [&certificate, &authorities] {
            fs::write(file, generated.cert.pem()).unwrap();
        }
        let tls = TlsFiles { certificate, key, authorities: Some(authorities) }.read().unwrap();
        let mut reported = Vec::new();
        assert_eq!(tls.reload(&mut reported), [""; 0]);
        for file in ["c.pem", "ca.pem"] {
            fs::remove_file(dir.path().join(file)).unwrap();
        }
        let problems = tls.reload(&mut reported);
        assert!(problems.len() == 2 && problems[1].contains("ca.pem"), "{problems:?}");
        assert_eq!(tls.reload(&mut reported), [""; 0]);
    }

    #[test]
    fn other_machines_need_tls_and_tokens_or_certificates() {
        let files = |authorities: Option<&str>| TlsFiles {
            certificate: "c.pem".into(),
            key: "k.pem".into(),
            authorities: authorities.map(Into::into),
        };
        let loopback = SocketAddr::from(([127, 0, 0, 1], 1));
        let public = SocketAddr::from(([0, 0, 0, 0], 1));
        let check = |tls: Option<TlsFiles>, address, needs_tokens| TlsFiles::check(tls.as_ref(), address, needs_tokens);
        assert_eq!(check(None, loopback, false), Ok(()));
        assert_eq!(check(None, public, true), Err(InsecureListenerError::WithoutTls(public)));
        assert_eq!(check(Some(files(None)), public, true), Ok(()));
        assert_eq!(check(Some(files(None)), public, false), Err(InsecureListenerError::WithoutTokens(public)));
        assert_eq!(check(Some(files(Some("ca.pem"))), public, false), Ok(()));
    }
}
