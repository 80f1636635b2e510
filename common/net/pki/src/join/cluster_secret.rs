//! The secret that servers share before the cluster has a CA.
//!
//! It is never sent over the wire. Both sides prove that they know it, and include the certificate that the
//! listening side presents in the proof. So a machine in the middle can neither forward the proofs nor make
//! its own.

use crate::join::pinning::{PinnedServer, client_config};
use crate::{CertificateAuthority, Credentials, CredentialsError, FirstContactError, KeyAndRequest, SERVER_NAME};
use crate::{NoRandomness, SignError, Subject, random, sha256};
use parking_lot::Mutex;
use ring::hmac;
use rustls::{CertificateError, ClientConfig};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

const BYTES: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a provisional certificate is valid: a server that forms a cluster uses it while it waits for the
/// others.
const PROVISIONAL_VALIDITY: Duration = Duration::from_secs(30 * 24 * 3600);

#[derive(Clone)]
pub struct ClusterSecret(pub(super) [u8; BYTES]);

#[derive(Debug, thiserror::Error)]
#[error("invalid cluster secret: expected 64 hexadecimal digits; generate one with `meshctl server secret`")]
pub struct SecretError;

impl ClusterSecret {
    pub fn generate() -> Result<Self, NoRandomness> {
        Ok(Self(random()?))
    }

    pub fn parse(text: &str) -> Result<Self, SecretError> {
        let digits = text.trim().as_bytes();
        let mut bytes = [0; BYTES];
        if digits.len() != BYTES * 2 {
            return Err(SecretError);
        }
        for (byte, pair) in bytes.iter_mut().zip(digits.chunks(2)) {
            let text = std::str::from_utf8(pair).map_err(|_| SecretError)?;
            *byte = u8::from_str_radix(text, 16).map_err(|_| SecretError)?;
        }
        Ok(Self(bytes))
    }

    /// The secret as text, for the operator's file. Nothing else shows it.
    pub fn reveal(&self) -> String {
        hex::encode(self.0)
    }

    /// A proof over `parts` (a keyed hash). The length of each part is included, so that bytes cannot move from
    /// one part to another.
    pub fn prove(&self, parts: &[&[u8]]) -> Vec<u8> {
        hmac::sign(&self.key(), &joined(parts)).as_ref().to_vec()
    }

    /// Checks a proof in constant time.
    pub fn verify(&self, parts: &[&[u8]], mac: &[u8]) -> bool {
        hmac::verify(&self.key(), &joined(parts), mac).is_ok()
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }
}

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterSecret")
    }
}

/// 32 random bytes, so that a proof cannot be replayed.
pub fn nonce() -> Result<[u8; 32], NoRandomness> {
    random()
}

pub(super) fn joined(parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = b"meshctl introduction 1".to_vec();
    for part in parts {
        bytes.extend((part.len() as u64).to_be_bytes());
        bytes.extend(*part);
    }
    bytes
}

/// A certificate from a throw-away CA, with which a server listens until the cluster has a CA.
pub fn provisional_credentials() -> Result<Credentials, ProvisionalError> {
    let authority = CertificateAuthority::create()?;
    let key = KeyAndRequest::generate()?;
    let subject = Subject::Server(model::ServerId(0));
    let certificate = authority.sign(&key.request_pem, subject, PROVISIONAL_VALIDITY)?;
    Ok(Credentials::from_pem(&authority.certificate_pem(), &certificate, &key.key_pem)?)
}

#[derive(Debug, thiserror::Error)]
pub enum ProvisionalError {
    #[error(transparent)]
    Sign(#[from] SignError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
}

/// Fetches the certificate that `address` presents, without verifying it. The proofs are then made over it.
pub async fn fetch_leaf(address: SocketAddr) -> Result<CertificateDer<'static>, FirstContactError> {
    let verifier = Arc::new(Pin { expected: None, seen: Mutex::default() });
    let dial = async {
        let tcp = TcpStream::connect(address).await.map_err(|source| FirstContactError::Connect { address, source })?;
        let name = ServerName::try_from(SERVER_NAME).expect("a constant DNS name");
        let connector = TlsConnector::from(Arc::new(client_config(Arc::clone(&verifier))));
        connector.connect(name, tcp).await.map_err(|source| FirstContactError::Handshake { address, source })
    };
    let outcome = tokio::time::timeout(TIMEOUT, dial).await.map_err(|_| FirstContactError::Timeout { address })?;
    outcome?;
    let seen = verifier.seen.lock().take();
    seen.ok_or(FirstContactError::UnknownCa { address })
}

/// A client configuration that accepts only this certificate.
pub fn pinned_client_config(leaf: &CertificateDer<'_>) -> Arc<ClientConfig> {
    Arc::new(client_config(Arc::new(Pin { expected: Some(sha256(leaf)), seen: Mutex::default() })))
}

/// Accepts only the expected certificate, or any if none is expected, and remembers it.
#[derive(Debug)]
struct Pin {
    expected: Option<[u8; 32]>,
    seen: Mutex<Option<CertificateDer<'static>>>,
}

impl PinnedServer for Pin {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if self.expected.is_some_and(|expected| expected != sha256(certificate)) {
            // The alert shows the server that its certificate has just changed.
            return Err(rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure));
        }
        *self.seen.lock() = Some(certificate.clone().into_owned());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_round_trips_and_its_proofs_cover_each_part() {
        let secret = ClusterSecret::generate().unwrap();
        let again = ClusterSecret::parse(&format!(" {}\n", secret.reveal())).unwrap();
        let mac = secret.prove(&[b"a", b"bc"]);
        assert!(again.verify(&[b"a", b"bc"], &mac));
        assert!(!again.verify(&[b"ab", b"c"], &mac), "a part does not run into the next");
        assert!(!ClusterSecret::generate().unwrap().verify(&[b"a", b"bc"], &mac));
        for invalid in ["", "abc", &"g".repeat(64), &"é".repeat(32)] {
            assert!(ClusterSecret::parse(invalid).is_err(), "{invalid}");
        }
        assert!(!format!("{secret:?}").contains(&secret.reveal()));
    }
}
