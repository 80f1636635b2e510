//! TLS clients for servers outside the cluster: targets of checks and of the ingress, and sources of
//! artifacts.

pub(crate) mod certificates;
pub(crate) mod trust_store;

use crate::external::trust_store::TrustStore;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// Where Linux distributions store the CAs that they trust.
const SYSTEM_CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

const SYSTEM_CA_HINT: &str = "install ca-certificates, set SSL_CERT_FILE, or do without verification";

pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(rustls::crypto::ring::default_provider())))
}

/// Trusts the CAs that the machine trusts, which are read at first use. The error is a sentence for the user.
pub fn system_client_config() -> Result<ClientConfig, String> {
    static CONFIG: OnceLock<ClientConfig> = OnceLock::new();
    match CONFIG.get() {
        Some(config) => Ok(config.clone()),
        None => client_config(None, None).map(|config| CONFIG.get_or_init(|| config).clone()),
    }
}

/// Trusts the CAs in a file, or those that the machine trusts, and shows a certificate of its own, given with
/// its key. The error is a sentence for the user.
pub fn client_config(ca_file: Option<&Path>, client_cert: Option<&(PathBuf, PathBuf)>) -> Result<ClientConfig, String> {
    let (file, hint) = match ca_file {
        Some(file) => (file.display().to_string(), "name a file with PEM certificates"),
        None => (system_bundle()?, SYSTEM_CA_HINT),
    };
    let (roots, certificates) = read_cas(&file, hint)?;
    let store = TrustStore::new(roots, &certificates).map_err(|error| format!("{file}: {error}"))?;
    build_client_config(client_cert, Arc::new(store))
}

/// As [`insecure_client_config`], and shows a certificate of its own, given with its key. The error is a sentence for the user.
pub fn insecure_client_config_with(client_cert: Option<&(PathBuf, PathBuf)>) -> Result<ClientConfig, String> {
    build_client_config(client_cert, Arc::new(AnyServer))
}

fn build_client_config(
    client_cert: Option<&(PathBuf, PathBuf)>,
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?.dangerous().with_custom_certificate_verifier(verifier);
    let Some((certificate, key)) = client_cert else { return Ok(builder.with_no_client_auth()) };
    let unread = |file: &Path, error| format!("{}: {error}", file.display());
    let chain = CertificateDer::pem_slice_iter(&read_pem(certificate)?).collect::<Result<_, _>>();
    let chain = chain.map_err(|error| unread(certificate, error))?;
    let key = PrivateKeyDer::from_pem_slice(&read_pem(key)?).map_err(|error| unread(key, error))?;
    let wrong = |error: rustls::Error| format!("{}: {error}", certificate.display());
    builder.with_client_auth_cert(chain, key).map_err(wrong)
}

fn read_pem(file: &Path) -> Result<Vec<u8>, String> {
    crate::external::certificates::read_pem(file).map_err(|error| format!("{}: {error}", file.display()))
}

/// The file with the CAs that the machine trusts.
fn system_bundle() -> Result<String, String> {
    let named = std::env::var("SSL_CERT_FILE").ok();
    let file = named.as_deref().into_iter().chain(SYSTEM_CA_BUNDLES).find(|file| Path::new(file).is_file());
    file.map(str::to_owned).ok_or_else(|| format!("this node trusts no authority: {SYSTEM_CA_HINT}"))
}

pub(crate) fn read_root_store(file: &str, hint: &str) -> Result<RootCertStore, String> {
    read_cas(file, hint).map(|(roots, _)| roots)
}

fn read_cas(file: &str, hint: &str) -> Result<(RootCertStore, Vec<CertificateDer<'static>>), String> {
    let pem = read_pem(Path::new(file))?;
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&pem).filter_map(Result::ok).collect();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    if roots.is_empty() { Err(format!("{file} names no authority: {hint}")) } else { Ok((roots, certificates)) }
}

/// Accepts any certificate, for users who have disabled verification.
pub fn insecure_client_config() -> ClientConfig {
    insecure_client_config_with(None).expect("ring speaks the default protocol versions")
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

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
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
            let read = read_cas(file.to_str().unwrap(), "");
            std::fs::remove_file(&file).unwrap();
            assert_eq!(read.unwrap().1, [generated.cert.der().clone()]);
        }
    }
}
