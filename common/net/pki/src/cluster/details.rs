//! What APIs show of a certificate.

use crate::cluster::peer::{PeerError, validity};
use std::time::SystemTime;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, X509Certificate};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateDetails {
    pub common_name: String,
    /// Big-endian.
    pub serial_number: Vec<u8>,
    /// The subject key identifier, which only CAs have.
    pub key_id: Vec<u8>,
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl CertificateDetails {
    pub fn of(certificate_der: &[u8]) -> Result<Self, PeerError> {
        let (_, certificate) = X509Certificate::from_der(certificate_der).map_err(|_| PeerError::Certificate)?;
        let (not_before, not_after) = validity(certificate_der)?;
        let name = certificate.subject().iter_common_name().find_map(|name| name.as_str().ok());
        let key_id = certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        });
        Ok(Self {
            common_name: name.unwrap_or_default().to_owned(),
            serial_number: certificate.raw_serial().to_vec(),
            key_id: key_id.unwrap_or_default(),
            not_before,
            not_after,
        })
    }
}
