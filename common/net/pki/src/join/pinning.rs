//! TLS 1.3 to servers that are verified by the digest of a certificate instead of a trusted CA.

use crate::external::provider;
use crate::handshake_signatures::verify_handshake_signatures;
use rustls::ClientConfig;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::fmt::Debug;
use std::sync::Arc;

/// Decides which server is the expected one.
pub(crate) trait PinnedServer: Debug + Send + Sync + 'static {
    /// `chain` is what the server presents besides its own certificate.
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error>;
}

/// A client configuration for the servers that `expected` accepts.
pub(crate) fn client_config(expected: Arc<impl PinnedServer>) -> ClientConfig {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring's provider has TLS 1.3 suites")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier(expected)))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    config
}

/// Adds the check of the handshake's signature, which proves that the server has its certificate's key.
#[derive(Debug)]
struct Verifier<R>(Arc<R>);

impl<R: PinnedServer> ServerCertVerifier for Verifier<R> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.0.verify(end_entity, intermediates, server_name, now).map(|()| ServerCertVerified::assertion())
    }

    verify_handshake_signatures!();
}
