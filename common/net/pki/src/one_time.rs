//! Mutual TLS between two nodes for one purpose, such as the move of a volume.
//!
//! Each side makes a key for the occasion. The leader tells each the digest of the other's certificate, so no other node
//! can take part, and a rotation of the CA does not matter.

use crate::external::provider;
use crate::handshake_signatures::verify_handshake_signatures;
use crate::sha256;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, ClientConnection, DistinguishedName, ServerConfig, ServerConnection};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use std::sync::Arc;

const NAME: &str = "peer.mesh";

#[derive(Debug)]
pub struct OneTimeIdentity {
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
}

/// Accepts the certificate that has this digest.
#[derive(Debug)]
struct Peer(String);

impl OneTimeIdentity {
    pub fn generate() -> Result<Self, rustls::Error> {
        let made = rcgen::generate_simple_self_signed([NAME.to_owned()]);
        let made = made.map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(Self {
            certificate: made.cert.der().clone(),
            key: PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into()),
        })
    }

    /// What the other side needs to recognize this one.
    pub fn digest(&self) -> String {
        digest_of(&self.certificate)
    }

    pub fn connect(&self, peer_digest: &str) -> Result<ClientConnection, rustls::Error> {
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Peer(peer_digest.to_owned())))
            .with_client_auth_cert(vec![self.certificate.clone()], self.key.clone_key())?;
        ClientConnection::new(Arc::new(config), ServerName::try_from(NAME).expect("a constant DNS name"))
    }

    pub fn accept(&self, peer_digest: &str) -> Result<ServerConnection, rustls::Error> {
        let config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(Peer(peer_digest.to_owned())))
            .with_single_cert(vec![self.certificate.clone()], self.key.clone_key())?;
        ServerConnection::new(Arc::new(config))
    }
}

impl Peer {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        if digest_of(certificate) == self.0 { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }
}

impl ServerCertVerifier for Peer {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check(certificate).map(|()| ServerCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

impl ClientCertVerifier for Peer {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.check(certificate).map(|()| ClientCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

fn digest_of(certificate: &CertificateDer<'_>) -> String {
    hex::encode(sha256(certificate))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    #[test]
    fn each_side_accepts_only_the_certificate_that_it_was_told_of() {
        let [client, server, stranger] = [(); 3].map(|()| OneTimeIdentity::generate().unwrap());
        let connects = |actual_client: &OneTimeIdentity, actual_server: &OneTimeIdentity| {
            let (mut near, mut far) = UnixStream::pair().unwrap();
            let mut accepting = actual_server.accept(&client.digest()).unwrap();
            let accepted = std::thread::spawn(move || accepting.complete_io(&mut far).is_ok());
            let connected = actual_client.connect(&server.digest()).unwrap().complete_io(&mut near).is_ok();
            accepted.join().unwrap() && connected
        };
        assert!(connects(&client, &server));
        assert!(!connects(&stranger, &server));
        assert!(!connects(&client, &stranger));
    }
}
