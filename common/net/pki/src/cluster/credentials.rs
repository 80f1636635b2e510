//! A machine's certificate, its key and the CAs that it trusts, and the rustls configurations made of them.

use crate::cluster::peer::{PeerError, is_issued_by, peer_role};
use crate::external::provider;
use model::Role;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig, ServerConnection};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::sync::Arc;

const ALPN: &[u8] = b"h2";
/// Offered by connections for Raft heartbeats and votes, so that the server can recognize them before their first call.
const ALPN_RAFT: &[u8] = b"mesh-raft";

/// Largest PEM file that is parsed, far larger than any of ours.
const PEM_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("failed to parse the {0} PEM; join the cluster again to get a new one")]
    Pem(&'static str, #[source] rustls_pki_types::pem::Error),
    #[error("the {0} PEM is too large: {1} bytes, the limit is {PEM_BYTES_MAX}")]
    Size(&'static str, usize),
    #[error("invalid root CA certificate")]
    Root(#[source] rustls::Error),
    #[error("failed to build the certificate verifier")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
    #[error("the private key does not match the certificate; join the cluster again to get new ones")]
    KeyPair(#[source] rustls::Error),
    #[error(transparent)]
    Identity(#[from] PeerError),
}

/// A machine's certificate and key, and the CAs that it trusts.
#[derive(Debug)]
pub struct Credentials {
    /// The CAs that the machine trusts: one, or two while the cluster replaces its CA. The first one signs new
    /// certificates. Never empty.
    pub roots: Vec<CertificateDer<'static>>,
    pub leaf: CertificateDer<'static>,
    /// Link the machine's certificate to the previous CA, for peers that only trust that one.
    cross_certificates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

/// The TLS configurations for both sides of mutual TLS.
#[derive(Clone)]
pub struct MtlsConfigs {
    pub server: Arc<ServerConfig>,
    pub client: Arc<ClientConfig>,
}

impl MtlsConfigs {
    /// For connections on which a server sends heartbeats and votes to another one.
    pub fn raft_client(&self) -> Arc<ClientConfig> {
        let mut config = ClientConfig::clone(&self.client);
        // Servers that do not know the first protocol choose the second.
        config.alpn_protocols = vec![ALPN_RAFT.to_vec(), ALPN.to_vec()];
        Arc::new(config)
    }
}

/// Whether an accepted connection carries heartbeats and votes, according to the client.
pub fn is_raft_connection(connection: &ServerConnection) -> bool {
    connection.alpn_protocol() == Some(ALPN_RAFT)
}

impl Credentials {
    pub fn from_pem(ca_pem: &str, certificate_pem: &str, key_pem: &str) -> Result<Self, CredentialsError> {
        let mut chain = certificates_from_pem("certificate", certificate_pem)?;
        Ok(Self {
            roots: certificates_from_pem("CA", ca_pem)?,
            leaf: chain.remove(0),
            cross_certificates: chain,
            key: PrivateKeyDer::from_pem_slice(check_size("key", key_pem)?)
                .map_err(|e| CredentialsError::Pem("key", e))?,
        })
    }

    /// A copy with other trusted CAs.
    pub(crate) fn with_roots(&self, roots: Vec<CertificateDer<'static>>) -> Self {
        let leaf = self.leaf.clone();
        let cross_certificates = self.cross_certificates.clone();
        Self { roots, leaf, cross_certificates, key: self.key() }
    }

    /// The role and id that the certificate names.
    pub fn identity(&self) -> Result<(Role, String), PeerError> {
        peer_role(&self.leaf)
    }

    /// Whether the active CA has issued the certificate.
    pub fn is_issued_by_active_ca(&self) -> bool {
        is_issued_by(&self.leaf, &self.roots[0])
    }

    /// Whether one of the trusted CAs has issued the certificate, directly or through a cross-certificate.
    pub fn is_issued_by_trusted_ca(&self) -> bool {
        let chain = self.client_chain();
        self.roots.iter().any(|root| chain.iter().any(|certificate| is_issued_by(certificate, root)))
    }

    /// The SHA-256 digest of each trusted CA, the signing one first, as join tokens carry them.
    pub fn ca_digests(&self) -> Vec<[u8; 32]> {
        self.roots.iter().map(|root| crate::sha256(root)).collect()
    }

    pub fn ca_pem(&self) -> String {
        self.roots.iter().map(|root| certificate_pem(root)).collect()
    }

    /// For dialling: presents the certificate, and trusts only the cluster's CAs.
    pub fn client_config(&self) -> Result<Arc<ClientConfig>, CredentialsError> {
        let config = client_builder(&self.roots)?.with_client_auth_cert(self.client_chain(), self.key());
        Ok(finish_client(config.map_err(CredentialsError::KeyPair)?))
    }

    /// For dialling once the certificate has expired: presents none, and trusts only the cluster's CAs.
    pub fn anonymous_config(&self) -> Result<Arc<ClientConfig>, CredentialsError> {
        Ok(finish_client(client_builder(&self.roots)?.with_no_client_auth()))
    }

    /// For listening. Presents the certificate and the CAs, as a joining machine looks for the CA that its token
    /// names. A client's certificate is verified if there is one; every call except Join must refuse clients
    /// without one.
    pub fn server_config(&self) -> Result<Arc<ServerConfig>, CredentialsError> {
        let config = server_builder(client_verifier(&self.roots)?).with_single_cert(self.server_chain(), self.key());
        Ok(finish_server(config.map_err(CredentialsError::KeyPair)?))
    }

    pub(crate) fn client_chain(&self) -> Vec<CertificateDer<'static>> {
        std::iter::once(&self.leaf).chain(&self.cross_certificates).cloned().collect()
    }

    pub(crate) fn server_chain(&self) -> Vec<CertificateDer<'static>> {
        [self.client_chain(), self.roots.clone()].concat()
    }

    pub fn mtls(&self) -> Result<MtlsConfigs, CredentialsError> {
        Ok(MtlsConfigs { server: self.server_config()?, client: self.client_config()? })
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }
}

/// For the Join call: verifies the server with the CA from [`crate::fetch_ca`], and presents no certificate.
pub fn anonymous_client_config(ca: &CertificateDer<'static>) -> Result<Arc<ClientConfig>, CredentialsError> {
    Ok(finish_client(client_builder(std::slice::from_ref(ca))?.with_no_client_auth()))
}

pub(crate) fn root_store(roots: &[CertificateDer<'static>]) -> Result<Arc<RootCertStore>, CredentialsError> {
    let mut store = RootCertStore::empty();
    roots.iter().try_for_each(|root| store.add(root.clone())).map_err(CredentialsError::Root)?;
    Ok(Arc::new(store))
}

/// Verifies client certificates. Clients without one are accepted.
pub(crate) fn client_verifier(
    roots: &[CertificateDer<'static>],
) -> Result<Arc<dyn ClientCertVerifier>, CredentialsError> {
    WebPkiClientVerifier::builder_with_provider(root_store(roots)?, provider())
        .allow_unauthenticated()
        .build()
        .map_err(CredentialsError::Verifier)
}

/// Verifies servers' certificates.
pub(crate) fn server_verifier(
    roots: &[CertificateDer<'static>],
) -> Result<Arc<WebPkiServerVerifier>, CredentialsError> {
    WebPkiServerVerifier::builder_with_provider(root_store(roots)?, provider())
        .build()
        .map_err(CredentialsError::Verifier)
}

pub fn certificate_pem(der: &[u8]) -> String {
    use base64::Engine;
    let body = base64::engine::general_purpose::STANDARD.encode(der);
    let lines: Vec<&str> =
        body.as_bytes().chunks(64).map(|line| std::str::from_utf8(line).expect("base64 is ASCII")).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

fn client_builder(
    roots: &[CertificateDer<'static>],
) -> Result<rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>, CredentialsError> {
    Ok(client_builder_with(server_verifier(roots)?))
}

pub(crate) fn client_builder_with(
    verifier: Arc<dyn ServerCertVerifier>,
) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring's provider has TLS 1.3 suites")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
}

pub(crate) fn server_builder(
    verifier: Arc<dyn ClientCertVerifier>,
) -> rustls::ConfigBuilder<ServerConfig, rustls::server::WantsServerCert> {
    ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring's provider has TLS 1.3 suites")
        .with_client_cert_verifier(verifier)
}

pub(crate) fn finish_server(mut config: ServerConfig) -> Arc<ServerConfig> {
    config.alpn_protocols = vec![ALPN_RAFT.to_vec(), ALPN.to_vec()];
    // A resumed session would skip the check of whether the client's certificate has expired.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

pub(crate) fn finish_client(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Arc::new(config)
}

/// Reads at least one certificate.
pub(crate) fn certificates_from_pem(
    what: &'static str,
    pem: &str,
) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(check_size(what, pem)?).collect();
    match found {
        Ok(none) if none.is_empty() => Err(CredentialsError::Pem(what, rustls_pki_types::pem::Error::NoItemsFound)),
        found => found.map_err(|error| CredentialsError::Pem(what, error)),
    }
}

fn check_size<'a>(what: &'static str, pem: &'a str) -> Result<&'a [u8], CredentialsError> {
    match pem.len() {
        0..=PEM_BYTES_MAX => Ok(pem.as_bytes()),
        len => Err(CredentialsError::Size(what, len)),
    }
}
