//! Certificates by which services identify each other in the service mesh.
//!
//! The cluster's CA signs them as it signs those of machines, but the two are not interchangeable: a machine is
//! identified by its `mesh://` URI and a server also by its DNS name, a service by its SPIFFE URI.

use crate::cluster::ca::{CLOCK_SKEW, CertificateAuthority, SignError, service_params};
use crate::cluster::credentials::{
    Credentials, CredentialsError, MtlsConfigs, certificates_from_pem, root_store, server_builder,
};
use crate::cluster::peer::{PeerError, uris};
use crate::external::provider;
use crate::handshake_signatures::verify_handshake_signatures;
use model::ServiceIdentity;
use ordered::SharedSort;
use rustls::client::Resumption;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{CertificateError, CipherSuite, ClientConfig, DistinguishedName};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::Arc;
use std::time::Duration;

/// The protocol within TLS. Its version changes with the preamble that precedes the application's bytes.
const ALPN: &[u8] = b"meshctl-connect/1";

impl CertificateAuthority {
    /// Signs the request's public key for a service, as [`CertificateAuthority::sign`] does for a machine.
    pub fn sign_service(
        &self,
        request_pem: &str,
        service: &ServiceIdentity,
        validity: Duration,
    ) -> Result<String, SignError> {
        self.sign_with(request_pem, || service_params(service, validity))
    }
}

/// The service that a certificate names.
pub fn service_of(certificate_der: &[u8]) -> Result<ServiceIdentity, PeerError> {
    match uris(certificate_der, "spiffe://")?.as_slice() {
        [] => Err(PeerError::NoService),
        [uri] => ServiceIdentity::parse(uri).ok_or_else(|| PeerError::Service(uri.clone())),
        _ => Err(PeerError::ManyIdentities),
    }
}

impl Credentials {
    /// For connections between services. Both sides verify that the cluster's CA signed the other's certificate;
    /// callers have to check with [`service_of`] whose it is before they send anything.
    pub fn service_mtls(&self) -> Result<MtlsConfigs, CredentialsError> {
        self.mtls_with(verifier(&self.roots)?)
    }

    /// Like [`Self::service_mtls`], for a gateway's connections to those of one region or network. It trusts only these
    /// CAs, and bears with clocks that are further apart.
    pub fn gateway_mtls(&self, peer_authorities_pem: &str) -> Result<MtlsConfigs, CredentialsError> {
        let roots = certificates_from_pem("peer's CA", peer_authorities_pem)?;
        self.mtls_with(Arc::new(SkewTolerant(verifier(&roots)?)))
    }

    fn mtls_with(&self, peers: Arc<dyn ClientCertVerifier>) -> Result<MtlsConfigs, CredentialsError> {
        let mut server = server_builder(Arc::clone(&peers))
            .with_single_cert(self.client_chain(), self.key())
            .map_err(CredentialsError::KeyPair)?;
        server.alpn_protocols = vec![ALPN.to_vec()];
        // A resumed session would skip the check of whether the peer's certificate has expired.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        // The service mesh protects records itself.
        server.enable_secret_extraction = true;
        // Servers follow the client's order, and AES-128 is faster than AES-256.
        let mut provider = Arc::unwrap_or_clone(provider());
        provider.cipher_suites.shared_sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let mut client = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring's provider has TLS 1.3 suites")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyService(peers)))
            .with_client_auth_cert(self.client_chain(), self.key())
            .map_err(CredentialsError::KeyPair)?;
        client.alpn_protocols = vec![ALPN.to_vec()];
        client.resumption = Resumption::disabled();
        client.enable_sni = false;
        client.enable_secret_extraction = true;
        Ok(MtlsConfigs { server: Arc::new(server), client: Arc::new(client) })
    }
}

fn verifier(roots: &[CertificateDer<'static>]) -> Result<Arc<dyn ClientCertVerifier>, CredentialsError> {
    let builder = WebPkiClientVerifier::builder_with_provider(root_store(roots)?, provider());
    builder.build().map_err(CredentialsError::Verifier)
}

/// Also accepts a certificate that becomes valid within [`CLOCK_SKEW`], but never one that has expired. It names no CA to
/// clients, which may be anybody on the internet.
#[derive(Debug)]
struct SkewTolerant(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for SkewTolerant {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match self.0.verify_client_cert(end_entity, intermediates, now) {
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
            )) => {
                let later = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + CLOCK_SKEW);
                self.0.verify_client_cert(end_entity, intermediates, later)
            }
            verified => verified,
        }
    }

    verify_handshake_signatures!();
}

/// Verifies what a listening service presents. Its certificate has no DNS name that could be compared.
#[derive(Debug)]
struct AnyService(Arc<dyn ClientCertVerifier>);

impl ServerCertVerifier for AnyService {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.0.verify_client_cert(end_entity, intermediates, now).map(|_| ServerCertVerified::assertion())
    }

    verify_handshake_signatures!();
}
