//! TLS with peers that are not part of the cluster: clients for health checks, the ingress, Vault and artifacts, and
//! certificates for listeners.

pub(crate) mod certificates;
pub mod client_identity;
pub mod leaf;
pub(crate) mod trust_store;

use crate::external::trust_store::TrustStore;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, RootCertStore};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// Where Linux distributions store the CAs that they trust.
const SYSTEM_CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Why a TLS configuration cannot be built. The message includes the cause, as it ends up in one-line check outputs.
#[derive(Debug, thiserror::Error)]
pub enum TlsConfigError {
    #[error("failed to read {path}: {cause}")]
    Read { path: PathBuf, cause: std::io::Error },
    #[error("invalid PEM in {path}: {cause}")]
    Pem { path: PathBuf, cause: rustls::pki_types::pem::Error },
    #[error("invalid client certificate or key for {path}: {cause}")]
    ClientCertificate { path: PathBuf, cause: rustls::Error },
    #[error("invalid CA certificates in {path}: {cause}")]
    Verifier { path: PathBuf, cause: rustls::client::VerifierBuilderError },
    #[error("no CA certificates in {0}: expected a file with PEM certificates")]
    NoCa(PathBuf),
    #[error("no system CA certificates found; install ca-certificates, set SSL_CERT_FILE, or disable verification")]
    NoSystemCa,
}

/// The cryptography of all TLS connections.
#[expect(deprecated, reason = "ring has no post-quantum key exchange; deny.toml says why aws-lc is not used")]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| {
        // A server of rustls prefers P-384 wherever it stands in the list. That costs most clients a second round trip, and
        // ring has no fast code for it.
        let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
        Arc::new(CryptoProvider { kx_groups, ..rustls::crypto::ring::default_provider() })
    }))
}

/// Trusts the system's CAs, which are read at first use.
pub fn system_client_config() -> Result<ClientConfig, TlsConfigError> {
    static CONFIG: OnceLock<ClientConfig> = OnceLock::new();
    match CONFIG.get() {
        Some(config) => Ok(config.clone()),
        None => client_config(None, None).map(|config| CONFIG.get_or_init(|| config).clone()),
    }
}

/// Trusts the CAs in `ca_file`, or else the system's. `client_cert` has the paths of a certificate and its key.
pub fn client_config(
    ca_file: Option<&Path>,
    client_cert: Option<&(PathBuf, PathBuf)>,
) -> Result<ClientConfig, TlsConfigError> {
    let path = ca_file.map(Path::to_owned).or_else(system_bundle).ok_or(TlsConfigError::NoSystemCa)?;
    let (roots, certificates) = read_cas(&path)?;
    let store = TrustStore::new(roots, &certificates).map_err(|cause| TlsConfigError::Verifier { path, cause })?;
    build_client_config(client_cert, Arc::new(store))
}

/// Trusts only the CAs in this PEM text. `name` stands for it in errors.
pub fn client_config_for_pem(name: &str, pem: &[u8]) -> Result<ClientConfig, TlsConfigError> {
    let (roots, certificates) = parse_cas(Path::new(name), pem)?;
    let store = TrustStore::new(roots, &certificates);
    build_client_config(None, Arc::new(store.map_err(|cause| TlsConfigError::Verifier { path: name.into(), cause })?))
}

/// Accepts any certificate, for users who have disabled verification.
pub fn insecure_client_config() -> ClientConfig {
    insecure_client_config_with(None).expect("only a client certificate can be invalid")
}

/// Like [`insecure_client_config`], with the paths of a client certificate and its key.
pub fn insecure_client_config_with(client_cert: Option<&(PathBuf, PathBuf)>) -> Result<ClientConfig, TlsConfigError> {
    build_client_config(client_cert, Arc::new(AnyServer))
}

fn build_client_config(
    client_cert: Option<&(PathBuf, PathBuf)>,
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<ClientConfig, TlsConfigError> {
    // Others' servers may insist on P-384.
    let mut provider = Arc::unwrap_or_clone(provider());
    provider.kx_groups.push(kx_group::SECP384R1);
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default protocol versions")
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let Some((certificate, key)) = client_cert else { return Ok(builder.with_no_client_auth()) };
    let invalid = |path: &Path, cause| TlsConfigError::Pem { path: path.to_owned(), cause };
    let chain = CertificateDer::pem_slice_iter(&read_pem(certificate)?).collect::<Result<_, _>>();
    let chain = chain.map_err(|cause| invalid(certificate, cause))?;
    let key = PrivateKeyDer::from_pem_slice(&read_pem(key)?).map_err(|cause| invalid(key, cause))?;
    let config = builder.with_client_auth_cert(chain, key);
    config.map_err(|cause| TlsConfigError::ClientCertificate { path: certificate.clone(), cause })
}

fn read_pem(path: &Path) -> Result<Vec<u8>, TlsConfigError> {
    certificates::read_pem(path).map_err(|cause| TlsConfigError::Read { path: path.to_owned(), cause })
}

/// The file with the system's CAs.
fn system_bundle() -> Option<PathBuf> {
    let named = std::env::var("SSL_CERT_FILE").ok();
    named.as_deref().into_iter().chain(SYSTEM_CA_BUNDLES).map(PathBuf::from).find(|path| path.is_file())
}

fn read_root_store(path: &Path) -> Result<RootCertStore, TlsConfigError> {
    read_cas(path).map(|(roots, _)| roots)
}

/// `path` is a file, or a directory of files.
fn read_cas(path: &Path) -> Result<(RootCertStore, Vec<CertificateDer<'static>>), TlsConfigError> {
    let files: Vec<PathBuf> = match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).filter(|file| file.is_file()).collect(),
        Err(_) => vec![path.to_owned()],
    };
    let pem = files.iter().map(|file| read_pem(file)).collect::<Result<Vec<_>, _>>()?.join(&b'\n');
    parse_cas(path, &pem)
}

fn parse_cas(path: &Path, pem: &[u8]) -> Result<(RootCertStore, Vec<CertificateDer<'static>>), TlsConfigError> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem).filter_map(Result::ok).collect();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    if roots.is_empty() { Err(TlsConfigError::NoCa(path.to_owned())) } else { Ok((roots, certificates)) }
}

#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    // A signature proves nothing with a key that anyone may have made. Checking it would only refuse the certificates and
    // keys that our libraries cannot read.
    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        let mut schemes = provider().signature_verification_algorithms.supported_schemes();
        schemes.push(rustls::SignatureScheme::ECDSA_NISTP521_SHA512);
        schemes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_files_may_have_a_bom_or_be_utf16() {
        let generated = rcgen::generate_simple_self_signed(["vault.example".to_owned()]).unwrap();
        let text = format!("\u{feff}{}", generated.cert.pem().replace('\n', "\r\n"));
        let file = std::env::temp_dir().join(format!("meshctl-bom-{}.pem", std::process::id()));
        for bytes in [text.clone().into_bytes(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            std::fs::write(&file, bytes).unwrap();
            let read = read_cas(&file);
            std::fs::remove_file(&file).unwrap();
            assert_eq!(read.unwrap().1, [generated.cert.der().clone()]);
        }
    }
}
