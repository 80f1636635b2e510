//! Reads role and id from a certificate that TLS has already verified.

use model::{LinkId, NodeId, Role};
use std::time::{Duration, SystemTime};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PeerError {
    #[error("failed to parse the peer's certificate")]
    Certificate,
    #[error("the peer's certificate has no mesh:// identity; join the cluster again to get one")]
    NoIdentity,
    #[error("the peer's certificate has no service identity")]
    NoService,
    #[error("invalid service identity `{0}` in the peer's certificate")]
    Service(String),
    #[error("the peer's certificate has more than one identity")]
    ManyIdentities,
    #[error(
        "invalid identity `{0}` in the peer's certificate: expected mesh://server/<id>, mesh://agent/<node id> or mesh://region/<link id>"
    )]
    Identity(String),
}

/// The role and id from the certificate's only `mesh://` URI.
pub fn peer_role(certificate_der: &[u8]) -> Result<(Role, String), PeerError> {
    match uris(certificate_der, "mesh://")?.as_slice() {
        [] => Err(PeerError::NoIdentity),
        [uri] => parse_identity(uri).ok_or_else(|| PeerError::Identity(uri.clone())),
        _ => Err(PeerError::ManyIdentities),
    }
}

/// The URIs with this scheme that the certificate names.
pub(crate) fn uris(certificate_der: &[u8], scheme: &str) -> Result<Vec<String>, PeerError> {
    let certificate = parse(certificate_der)?;
    let names = certificate.subject_alternative_name().map_err(|_| PeerError::Certificate)?;
    let names = names.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default();
    let uris = names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) if uri.starts_with(scheme) => Some((*uri).to_owned()),
        _ => None,
    });
    Ok(uris.collect())
}

/// When the certificate expires.
pub fn valid_until(certificate_der: &[u8]) -> Result<SystemTime, PeerError> {
    validity(certificate_der).map(|(_, not_after)| not_after)
}

/// Whether peers accept the certificate at `now`. Not yet, if the signer's clock was ahead.
pub fn is_valid_at(certificate_der: &[u8], now: SystemTime) -> Result<bool, PeerError> {
    validity(certificate_der).map(|(not_before, not_after)| (not_before..=not_after).contains(&now))
}

/// Whether the certificate names the CA as its issuer. That is unambiguous, as no two CAs share a name. TLS
/// checks the signature.
pub(crate) fn is_issued_by(certificate_der: &[u8], ca_der: &[u8]) -> bool {
    match (parse(certificate_der), parse(ca_der)) {
        (Ok(certificate), Ok(ca)) => certificate.issuer().as_raw() == ca.subject().as_raw(),
        _ => false,
    }
}

pub(crate) fn public_key(certificate_der: &[u8]) -> Result<Vec<u8>, PeerError> {
    Ok(parse(certificate_der)?.public_key().subject_public_key.data.to_vec())
}

/// The start and end of the certificate's validity.
pub(crate) fn validity(certificate_der: &[u8]) -> Result<(SystemTime, SystemTime), PeerError> {
    let certificate = parse(certificate_der)?;
    let at = |seconds: i64| SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    let validity = certificate.validity();
    Ok((at(validity.not_before.timestamp()), at(validity.not_after.timestamp())))
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, PeerError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(PeerError::Certificate),
    }
}

fn parse_identity(uri: &str) -> Option<(Role, String)> {
    let (role, id) = uri.strip_prefix("mesh://")?.split_once('/')?;
    let role = match role {
        "server" if id.parse::<u64>().is_ok_and(|number| number > 0) => Role::Server,
        "agent" if id.parse::<NodeId>().is_ok() => Role::Agent,
        "region" if id.parse::<LinkId>().is_ok() => Role::Region,
        _ => return None,
    };
    Some((role, id.to_owned()))
}
