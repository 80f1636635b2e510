//! Joining with the certificates that Nomad or Consul used for their RPCs. A CA's certificate is public, so the proof is
//! a signature by a key whose certificate that CA has issued. The names in that certificate decide the role.
//!
//! ```text
//! proof = signature scheme (2 bytes) | length of the signature (2 bytes) | signature | certificate chain (PEM)
//! ```

use crate::certificate_pem;
use crate::cluster::peer::public_key;
use crate::external::certificates::read_pem;
use crate::external::provider;
use model::Role;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

const SCHEMES: [SignatureScheme; 4] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PSS_SHA256,
];
const PROOF_BYTES_MAX: usize = 32 << 10;

/// The files are read at each use, so that renewed certificates need no restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinCertificate {
    /// A PEM file, or a directory of them.
    pub ca_file: PathBuf,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    /// The name that a server's certificate must have. With `None`, any certificate of the CA will do.
    pub server_name: Option<String>,
    /// The same for agents. A server's certificate is always good for an agent, too.
    pub agent_name: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum JoinCertificateError {
    #[error("failed to read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} holds no {expected} in PEM format")]
    Missing { path: PathBuf, expected: &'static str },
    #[error("failed to sign with the key in {path}; use the certificate's own RSA, P-256, P-384 or Ed25519 key")]
    Key { path: PathBuf, source: rustls::Error },
    #[error("the certificate in {path} is not valid for joining as {role}; check its CA, names and expiry")]
    Rejected { path: PathBuf, role: &'static str, source: rustls::Error },
}

impl JoinCertificate {
    /// Checks this machine's certificate as its peers will.
    pub(super) fn check(&self, role: Role) -> Result<(), JoinCertificateError> {
        let checked = self.verify_chain(role, &self.own()?.cert, self.roots()?);
        checked.map_err(|source| JoinCertificateError::Rejected {
            path: self.cert_file.clone(),
            role: role.as_str(),
            source,
        })
    }

    pub(super) fn prove(&self, message: &[u8]) -> Result<Vec<u8>, JoinCertificateError> {
        let own = self.own()?;
        let unusable = |source| JoinCertificateError::Key { path: self.key_file.clone(), source };
        let signer = own.key.choose_scheme(&SCHEMES);
        let signer = signer.ok_or_else(|| unusable(rustls::Error::General("unsupported key type".to_owned())))?;
        let signature = signer.sign(message).map_err(unusable)?;
        let scheme = u16::from(signer.scheme());
        let length = u16::try_from(signature.len()).unwrap_or(u16::MAX);
        let chain: String = own.cert.iter().map(|certificate| certificate_pem(certificate)).collect();
        Ok([&scheme.to_be_bytes(), &length.to_be_bytes(), signature.as_slice(), chain.as_bytes()].concat())
    }

    pub(super) fn verify(&self, role: Role, message: &[u8], proof: &[u8]) -> bool {
        let Some((scheme, signature, chain)) = parse_proof(proof) else { return false };
        is_signed_by(&chain[0], scheme, message, signature)
            && self.roots().is_ok_and(|roots| self.verify_chain(role, &chain, roots).is_ok())
    }

    fn verify_chain(
        &self,
        role: Role,
        chain: &[CertificateDer<'_>],
        roots: RootCertStore,
    ) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let parsed = ParsedCertificate::try_from(leaf)?;
        let now = UnixTime::now();
        let algorithms = provider().signature_verification_algorithms.all;
        let as_server = verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, algorithms)
            .and_then(|()| verify_name(&parsed, self.server_name.as_deref()));
        if as_server.is_ok() || role != Role::Agent {
            return as_server;
        }
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build();
        let clients = clients.map_err(|error| rustls::Error::General(error.to_string()))?;
        clients.verify_client_cert(leaf, intermediates, now)?;
        verify_name(&parsed, self.agent_name.as_deref())
    }

    fn own(&self) -> Result<CertifiedKey, JoinCertificateError> {
        let chain = certificates(&read(&self.cert_file)?);
        if chain.is_empty() {
            return Err(JoinCertificateError::Missing { path: self.cert_file.clone(), expected: "certificate" });
        }
        let key = PrivateKeyDer::from_pem_slice(&read(&self.key_file)?)
            .map_err(|_| JoinCertificateError::Missing { path: self.key_file.clone(), expected: "private key" })?;
        CertifiedKey::from_der(chain, key, &provider())
            .map_err(|source| JoinCertificateError::Key { path: self.key_file.clone(), source })
    }

    fn roots(&self) -> Result<RootCertStore, JoinCertificateError> {
        let files = match fs::read_dir(&self.ca_file) {
            Ok(entries) => entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file()).collect(),
            Err(_) => vec![self.ca_file.clone()],
        };
        let mut roots = RootCertStore::empty();
        for file in files {
            roots.add_parsable_certificates(certificates(&read(&file)?));
        }
        if roots.is_empty() {
            return Err(JoinCertificateError::Missing { path: self.ca_file.clone(), expected: "CA certificate" });
        }
        Ok(roots)
    }
}

/// The chain that this returns is not empty.
fn parse_proof(proof: &[u8]) -> Option<(SignatureScheme, &[u8], Vec<CertificateDer<'static>>)> {
    let (scheme, rest) = proof.split_first_chunk().filter(|_| proof.len() <= PROOF_BYTES_MAX)?;
    let (length, rest) = rest.split_first_chunk()?;
    let (signature, pem) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
    let scheme = SignatureScheme::from(u16::from_be_bytes(*scheme));
    let chain = certificates(pem);
    (SCHEMES.contains(&scheme) && !chain.is_empty()).then_some((scheme, signature, chain))
}

fn is_signed_by(certificate: &CertificateDer<'_>, scheme: SignatureScheme, message: &[u8], signature: &[u8]) -> bool {
    let Ok(key) = public_key(certificate) else { return false };
    let mapping = provider().signature_verification_algorithms.mapping;
    // As in TLS 1.3, a scheme means only the first of its algorithms.
    let algorithm = mapping.iter().find(|(known, _)| *known == scheme).and_then(|(_, algorithms)| algorithms.first());
    algorithm.is_some_and(|algorithm| algorithm.verify_signature(&key, message, signature).is_ok())
}

fn verify_name(certificate: &ParsedCertificate<'_>, name: Option<&str>) -> Result<(), rustls::Error> {
    let Some(name) = name else { return Ok(()) };
    let parsed = ServerName::try_from(name).map_err(|_| rustls::Error::General(format!("invalid name `{name}`")))?;
    verify_server_name(certificate, &parsed)
}

fn certificates(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem).filter_map(Result::ok).collect()
}

fn read(path: &Path) -> Result<Vec<u8>, JoinCertificateError> {
    read_pem(path).map_err(|source| JoinCertificateError::Read { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

    struct Authority {
        dir: tempfile::TempDir,
        issuer: CertifiedIssuer<'static, KeyPair>,
    }

    impl Authority {
        fn new() -> Self {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("ca"), issuer.pem()).unwrap();
            Self { dir, issuer }
        }

        fn issue(&self, name: &str) -> JoinCertificate {
            let key = KeyPair::generate().unwrap();
            let certificate = CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, &self.issuer).unwrap();
            let [ca_file, cert_file, key_file] =
                ["ca", name, &format!("{name}.key")].map(|file| self.dir.path().join(file));
            fs::write(&cert_file, certificate.pem()).unwrap();
            fs::write(&key_file, key.serialize_pem()).unwrap();
            let [server_name, agent_name] =
                ["server.global.nomad", "client.global.nomad"].map(|name| Some(name.into()));
            JoinCertificate { ca_file, cert_file, key_file, server_name, agent_name }
        }
    }

    #[test]
    fn the_name_in_a_certificate_decides_the_role() {
        let ca = Authority::new();
        let other_ca = Authority::new();
        let own = ca.issue("server.global.nomad");
        let roles = |own: &JoinCertificate, peer: &JoinCertificate| {
            [Role::Server, Role::Agent].map(|role| own.verify(role, b"hello", &peer.prove(b"hello").unwrap()))
        };
        assert_eq!(roles(&own, &own), [true, true]);
        assert_eq!(roles(&own, &ca.issue("client.global.nomad")), [false, true]);
        assert_eq!(roles(&own, &ca.issue("cli.global.nomad")), [false, false]);
        assert_eq!(roles(&own, &other_ca.issue("server.global.nomad")), [false, false]);
        let any_agent = JoinCertificate { agent_name: None, ..own };
        assert_eq!(roles(&any_agent, &ca.issue("cli.global.nomad")), [false, true]);
    }

    #[test]
    fn a_certificate_without_its_key_proves_nothing() {
        let ca = Authority::new();
        let server = ca.issue("server.global.nomad");
        let client = ca.issue("client.global.nomad");
        let proof = client.prove(b"hello").unwrap();
        assert!(!server.verify(Role::Agent, b"another message", &proof));
        let signed = 4 + parse_proof(&proof).unwrap().1.len();
        let borrowed = [&proof[..signed], &fs::read(&server.cert_file).unwrap()].concat();
        assert!(!server.verify(Role::Server, b"hello", &borrowed));
        assert!((0..signed + 30).all(|length| !server.verify(Role::Agent, b"hello", &proof[..length])));
    }

    #[test]
    fn unusable_files_are_named() {
        let ca = Authority::new();
        let server = ca.issue("server.global.nomad");
        let client = ca.issue("client.global.nomad");
        assert!(server.check(Role::Server).is_ok() && client.check(Role::Agent).is_ok());
        assert!(matches!(client.check(Role::Server), Err(JoinCertificateError::Rejected { .. })));
        let other_key = JoinCertificate { key_file: client.key_file.clone(), ..server.clone() };
        assert!(matches!(other_key.check(Role::Server), Err(JoinCertificateError::Key { .. })));
        let no_ca = JoinCertificate { ca_file: client.key_file, ..server };
        assert!(matches!(no_ca.check(Role::Server), Err(JoinCertificateError::Missing { .. })));
    }
}
