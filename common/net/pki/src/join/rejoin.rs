//! Recognizes a machine by its key if its certificate expired while it was offline.

use crate::cluster::credentials::{certificates_from_pem, client_verifier};
use crate::cluster::peer::{peer_role, public_key, validity};
use model::Role;
use rcgen::{CertificateSigningRequestParams, PublicKeyData};
use rustls_pki_types::{CertificateDer, UnixTime};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long after its certificate expired a node may rejoin without a token. Anyone who finds the node's key in a
/// backup can use it for as long, unless the node has connected with a newer one or is revoked.
pub const REJOIN_WINDOW: Duration = Duration::from_secs(90 * 24 * 3600);

/// The owner of an expired certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiredIdentity {
    pub role: Role,
    pub id: String,
    /// Also in the future, if the certificate is still valid.
    pub expires_at: SystemTime,
}

impl ExpiredIdentity {
    pub fn can_rejoin_at(&self, now: SystemTime) -> bool {
        now <= self.expires_at + REJOIN_WINDOW
    }
}

/// The owner of an expired certificate. `None` unless the certificate was valid just before it expired and
/// the request is signed with the same key.
pub fn expired_identity(
    certificate_pem: &str,
    request_pem: &str,
    roots: &[CertificateDer<'static>],
) -> Option<ExpiredIdentity> {
    let leaf = certificates_from_pem("expired certificate", certificate_pem).ok()?.swap_remove(0);
    let expires_at = validity(&leaf).ok()?.1;
    let last = expires_at.duration_since(UNIX_EPOCH).ok()?.checked_sub(Duration::from_secs(1))?;
    client_verifier(roots).ok()?.verify_client_cert(&leaf, &[], UnixTime::since_unix_epoch(last)).ok()?;
    // Parsing also checks the request's signature.
    let request = CertificateSigningRequestParams::from_pem(request_pem).ok()?;
    let is_same_key = public_key(&leaf).ok()? == request.public_key.der_bytes();
    let (role, id) = peer_role(&leaf).ok().filter(|_| is_same_key)?;
    Some(ExpiredIdentity { role, id, expires_at })
}
