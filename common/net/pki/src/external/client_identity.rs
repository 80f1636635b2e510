//! Client certificates at a listener for peers outside the cluster: who may connect, and who has connected.

use crate::external::{TlsConfigError, provider, read_root_store};
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use std::path::PathBuf;
use std::sync::Arc;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// What a certificate says about its holder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The certificate's SHA-256.
    pub digest: [u8; 32],
    /// The name and value of each attribute, such as `CN`, in the certificate's order. Those that are not text are left out.
    pub subject: Vec<(String, String)>,
    pub uris: Vec<String>,
    pub dns_names: Vec<String>,
}

/// Whether a client without a certificate may connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Anonymous {
    Allowed,
    Refused,
}

/// Accepts the certificates that one of the CAs in these files has issued.
pub fn verifier(files: &[PathBuf], anonymous: Anonymous) -> Result<Arc<dyn ClientCertVerifier>, TlsConfigError> {
    let mut roots = RootCertStore::empty();
    for file in files {
        roots.roots.extend(read_root_store(file)?.roots);
    }
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    if anonymous == Anonymous::Allowed {
        builder = builder.allow_unauthenticated();
    }
    builder
        .build()
        .map_err(|cause| TlsConfigError::Verifier { path: files.first().cloned().unwrap_or_default(), cause })
}

impl ClientIdentity {
    /// Reads a certificate that a handshake has verified.
    pub fn of(certificate: &[u8]) -> Self {
        let mut identity = Self { digest: crate::sha256(certificate), ..Self::default() };
        let Ok((_, parsed)) = parse_x509_certificate(certificate) else { return identity };
        for attribute in parsed.subject().iter_attributes() {
            let kind = attribute.attr_type();
            let name = x509_parser::objects::oid2abbrev(kind, x509_parser::objects::oid_registry());
            if let Ok(value) = attribute.as_str() {
                identity.subject.push((name.map_or_else(|_| kind.to_id_string(), str::to_owned), value.to_owned()));
            }
        }
        let alternatives = parsed.subject_alternative_name().ok().flatten();
        for name in alternatives.iter().flat_map(|extension| &extension.value.general_names) {
            match name {
                GeneralName::URI(uri) => identity.uris.push((*uri).to_owned()),
                GeneralName::DNSName(name) => identity.dns_names.push((*name).to_owned()),
                _ => {}
            }
        }
        identity
    }
}
