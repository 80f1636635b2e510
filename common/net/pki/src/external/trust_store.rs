//! Verifies servers against a file of certificates. A server may present one of these certificates itself, as Go's and
//! OpenSSL's clients allow. `openssl req -x509` marks its certificates as CAs, which webpki refuses for a server.

use crate::external::provider;
use crate::handshake_signatures::verify_handshake_signatures;
use ring::digest::{SHA256, digest};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct TrustStore {
    chains: Arc<WebPkiServerVerifier>,
    /// SHA-256 of each certificate in the file.
    fingerprints: BTreeSet<Vec<u8>>,
}

impl TrustStore {
    pub fn new(roots: RootCertStore, certificates: &[CertificateDer<'_>]) -> Result<Self, VerifierBuilderError> {
        let chains = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build()?;
        Ok(Self { chains, fingerprints: certificates.iter().map(fingerprint).collect() })
    }
}

impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.fingerprints.contains(&fingerprint(end_entity)) {
            return self.chains.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        }
        check_validity_and_purpose(end_entity, now)?;
        verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

fn fingerprint(certificate: &CertificateDer<'_>) -> Vec<u8> {
    digest(&SHA256, certificate).as_ref().to_vec()
}

fn check_validity_and_purpose(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    match parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)? {
        Some(usage) if !usage.value.server_auth && !usage.value.any => Err(CertificateError::InvalidPurpose),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, date_time_ymd};

    fn authority(change: fn(&mut CertificateParams)) -> (CertificateDer<'static>, Issuer<'static, KeyPair>) {
        let mut params = CertificateParams::new(["vault.example".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        (params.self_signed(&key).unwrap().der().clone(), Issuer::new(params, key))
    }

    fn verify(trusted: &CertificateDer<'static>, presented: &CertificateDer<'_>, name: &str) -> Result<(), Error> {
        let mut roots = RootCertStore::empty();
        roots.add(trusted.clone()).unwrap();
        let store = TrustStore::new(roots, std::slice::from_ref(trusted)).unwrap();
        store.verify_server_cert(presented, &[], &name.try_into().unwrap(), &[], UnixTime::now()).map(drop)
    }

    #[test]
    fn a_server_may_present_the_trusted_certificate_or_one_that_it_signed() {
        let (trusted, issuer) = authority(|_| {});
        assert_eq!(verify(&trusted, &trusted, "vault.example"), Ok(()));
        let params = CertificateParams::new(["leaf.example".to_owned()]).unwrap();
        let leaf = params.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();
        assert_eq!(verify(&trusted, leaf.der(), "leaf.example"), Ok(()));
        assert!(verify(&trusted, &trusted, "other.example").is_err());
        assert!(verify(&trusted, &authority(|_| {}).0, "vault.example").is_err());
    }

    #[test]
    fn a_trusted_certificate_must_be_valid_for_a_server_now() {
        let check = |change, expected: CertificateError| {
            let (trusted, _) = authority(change);
            assert_eq!(verify(&trusted, &trusted, "vault.example"), Err(expected.into()));
        };
        check(|params| params.not_after = date_time_ymd(2001, 1, 1), CertificateError::Expired);
        check(|params| params.not_before = date_time_ymd(3001, 1, 1), CertificateError::NotValidYet);
        check(
            |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            CertificateError::InvalidPurpose,
        );
    }
}
