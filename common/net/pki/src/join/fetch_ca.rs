//! The first contact of a machine that has only a join token. It connects to a server, finds the CA in the
//! presented chain by the digest in the token, and checks that this CA signed the server's certificate.

use crate::SERVER_NAME;
use crate::cluster::credentials::server_verifier;
use crate::join::pinning::{PinnedServer, client_config};
use parking_lot::Mutex;
use rustls::CertificateError;
use rustls::client::danger::ServerCertVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum FirstContactError {
    #[error("failed to connect to {address}; check the address, and that a server listens there")]
    Connect { address: SocketAddr, source: std::io::Error },
    #[error("connecting to {address} timed out after {} s; check that it is a server's RPC address", TIMEOUT.as_secs())]
    Timeout { address: SocketAddr },
    #[error(
        "{address} does not present the CA that the token names; the token is for another cluster or predates a CA \
        rotation, or the server is being impersonated: create a new token and check the address"
    )]
    UnknownCa { address: SocketAddr },
    #[error(
        "TLS handshake with {address} failed, or it has no server certificate from the token's CA; check the address"
    )]
    Handshake { address: SocketAddr, source: std::io::Error },
}

/// Fetches the CA certificate with this SHA-256 digest from the server at `address`, which must prove to hold a
/// certificate of that CA for [`SERVER_NAME`].
pub async fn fetch_ca(address: SocketAddr, digest: [u8; 32]) -> Result<CertificateDer<'static>, FirstContactError> {
    let verifier = Arc::new(CaDigest { digest, found: Mutex::default() });
    let handshake = tokio::time::timeout(TIMEOUT, connect(address, Arc::clone(&verifier)));
    let outcome = handshake.await.map_err(|_| FirstContactError::Timeout { address })?;
    let found = verifier.found.lock().take();
    outcome?;
    found.ok_or(FirstContactError::UnknownCa { address })
}

/// Checks that the server at `address` has a certificate of one of these CAs.
pub async fn check_cluster(address: SocketAddr, ca_pem: &str) -> Result<(), FirstContactError> {
    for ca in CertificateDer::pem_slice_iter(ca_pem.as_bytes()).filter_map(Result::ok).collect::<Vec<_>>() {
        match fetch_ca(address, crate::sha256(&ca)).await {
            Err(FirstContactError::UnknownCa { .. }) => {}
            found => return found.map(drop),
        }
    }
    Err(FirstContactError::UnknownCa { address })
}

async fn connect(address: SocketAddr, verifier: Arc<CaDigest>) -> Result<(), FirstContactError> {
    let tcp = TcpStream::connect(address).await.map_err(|source| FirstContactError::Connect { address, source })?;
    let name = ServerName::try_from(SERVER_NAME).expect("a constant DNS name");
    let outcome = TlsConnector::from(Arc::new(client_config(verifier))).connect(name, tcp).await;
    outcome.map(drop).map_err(|source| {
        if is_unknown_issuer(&source) {
            FirstContactError::UnknownCa { address }
        } else {
            FirstContactError::Handshake { address, source }
        }
    })
}

/// Whether a connection failed because an unknown CA signed the server's certificate.
pub fn is_unknown_ca_error(error: &(dyn std::error::Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |cause| cause.source());
    causes.filter_map(|cause| cause.downcast_ref()).any(is_unknown_issuer)
}

fn is_unknown_issuer(error: &std::io::Error) -> bool {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    matches!(tls, Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)))
}

/// Finds the CA with the expected digest in the presented chain, and then verifies the server like the
/// ordinary verifier with that CA as its only root.
#[derive(Debug)]
struct CaDigest {
    digest: [u8; 32],
    found: Mutex<Option<CertificateDer<'static>>>,
}

impl PinnedServer for CaDigest {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let named = chain.iter().find(|certificate| crate::sha256(certificate) == self.digest);
        let ca = named.ok_or(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer))?.clone().into_owned();
        let ordinary = server_verifier(std::slice::from_ref(&ca))
            .map_err(|_| rustls::Error::InvalidCertificate(CertificateError::BadEncoding))?;
        ordinary.verify_server_cert(certificate, chain, name, &[], now)?;
        *self.found.lock() = Some(ca);
        Ok(())
    }
}
