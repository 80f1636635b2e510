//! A server certificate with its chain and key, checked and ready for handshakes, and the key and request for a new one.

use crate::external::provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use std::ops::RangeInclusive;
use std::sync::Arc;
use usertext::encoding::normalize;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

#[derive(Clone, Debug)]
pub struct Leaf {
    /// The DNS names in lower case; `*.` stands for one label.
    pub names: Vec<String>,
    /// In Unix time. Unlimited if the dates cannot be read.
    pub validity: RangeInclusive<u64>,
    pub key: Arc<CertifiedKey>,
}

/// The messages include the cause, as they are shown in one line.
#[derive(Debug, thiserror::Error)]
pub enum LeafError {
    #[error("`cert` has no certificate: expected PEM text with `-----BEGIN CERTIFICATE-----`")]
    NoCertificate,
    #[error("`cert` is not valid PEM ({0}); copy the whole file again")]
    Pem(rustls::pki_types::pem::Error),
    #[error("`key` has no private key: expected PEM text without a passphrase, which `openssl pkey` removes")]
    NoKey,
    #[error("the private key does not match the certificate; put the server's certificate first, before its chain")]
    Mismatch,
    #[error(
        "unusable certificate or key ({0}): expected X.509 v3 with RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519"
    )]
    Unusable(rustls::Error),
    #[error("failed to create a key and certificate request: {0}")]
    Request(#[from] rcgen::Error),
}

impl Leaf {
    /// Reads a certificate followed by its chain, and its key. With an empty `key_pem`, the key is in `chain_pem`.
    pub fn from_pem(chain_pem: &str, key_pem: &str) -> Result<Self, LeafError> {
        let key_pem = if key_pem.trim().is_empty() { chain_pem } else { key_pem };
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(tidy(chain_pem).as_bytes()).collect();
        let chain = Some(chain.map_err(LeafError::Pem)?).filter(|chain| !chain.is_empty());
        let chain = chain.ok_or(LeafError::NoCertificate)?;
        let key = PrivateKeyDer::from_pem_slice(tidy(key_pem).as_bytes()).map_err(|_| LeafError::NoKey)?;
        Self::from_der(chain, key).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => LeafError::Mismatch,
            error => LeafError::Unusable(error),
        })
    }

    pub(crate) fn from_der(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, rustls::Error> {
        let key = Arc::new(CertifiedKey::from_der(chain, key, &provider())?);
        let parsed = parse_x509_certificate(key.end_entity_cert()?).ok();
        let (names, validity) =
            parsed.map_or((Vec::new(), 0..=u64::MAX), |(_, parsed)| (dns_names(&parsed), validity(&parsed)));
        Ok(Self { names, validity, key })
    }

    /// `now` is in Unix time.
    pub fn is_valid_at(&self, now: u64) -> bool {
        self.validity.contains(&now)
    }

    pub fn expires_at(&self) -> u64 {
        *self.validity.end()
    }

    /// Whether the certificate is for this host, which is in lower case.
    pub fn covers(&self, host: &str) -> bool {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        self.names.iter().any(|name| name == host || parent.is_some() && name.strip_prefix("*.") == parent)
    }
}

/// Generates a P-256 key, in PEM. A handshake with a larger one costs several times as much.
pub fn generate_key() -> Result<String, LeafError> {
    Ok(rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())
}

/// A certificate for these host names and IP addresses that its own key signs, in PEM. It is valid for a year.
pub fn self_signed(names: Vec<String>, key_pem: &str) -> Result<String, LeafError> {
    let now = time::OffsetDateTime::now_utc();
    let mut params = rcgen::CertificateParams::new(names)?;
    params.distinguished_name.push(rcgen::DnType::CommonName, "meshctl self-signed certificate");
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    params.not_before = now - time::Duration::hours(1);
    params.not_after = now + time::Duration::days(365);
    Ok(params.self_signed(&rcgen::KeyPair::from_pem(key_pem)?)?.pem())
}

/// A certificate request for one host, in DER.
pub fn certificate_request(host: &str, key_pem: &str) -> Result<Vec<u8>, LeafError> {
    let mut params = rcgen::CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    Ok(params.serialize_request(&rcgen::KeyPair::from_pem(key_pem)?)?.der().to_vec())
}

/// Undoes what pasting and concatenating do to PEM: indentation, byte order marks, and a missing line break between two
/// blocks.
fn tidy(pem: &str) -> String {
    let pem = normalize(pem).replace('\u{feff}', "").replace("----------BEGIN", "-----\n-----BEGIN");
    pem.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

fn dns_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(alternative)) = certificate.subject_alternative_name() else { return Vec::new() };
    let names = alternative.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_lowercase()),
        _ => None,
    });
    names.collect()
}

fn validity(certificate: &X509Certificate<'_>) -> RangeInclusive<u64> {
    let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
    seconds(certificate.validity().not_before)..=seconds(certificate.validity().not_after)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(name: &str) -> (String, String) {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    #[test]
    fn generated_keys_are_p256() {
        let key = rcgen::KeyPair::from_pem(&generate_key().unwrap()).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }

    #[test]
    fn pasted_and_concatenated_pem_is_read() {
        let (cert, key) = pair("A.example");
        let (issuer, _) = pair("ca.example");
        let chain = format!("{cert}{issuer}");
        for (chain, key) in [
            (chain.clone(), key.clone()),
            (format!("{key}{chain}"), String::new()),
            (format!("\u{feff}{cert}\u{feff}{issuer}").replace('\n', "\r\n"), format!("\u{feff}{key}")),
            (format!("subject=A\n{}{issuer}", cert.trim_end()), key.trim_end().to_owned()),
            (chain.replace('\n', " \n    "), key.replace('\n', "\n\t")),
        ] {
            let leaf = Leaf::from_pem(&chain, &key).unwrap();
            assert_eq!((leaf.names, leaf.key.cert.len()), (vec!["a.example".to_owned()], 2), "{chain}");
        }
    }

    #[test]
    fn incomplete_and_mismatched_pairs_are_refused() {
        let (cert, key) = pair("a.example");
        let (other, other_key) = pair("b.example");
        let refusal = |chain: &str, key: &str| Leaf::from_pem(chain, key).unwrap_err();
        assert!(matches!(refusal(&cert, &other_key), LeafError::Mismatch));
        assert!(matches!(refusal(&format!("{other}{cert}"), &key), LeafError::Mismatch));
        assert!(matches!(refusal(&format!("{cert}{}", &other[..200]), &key), LeafError::Pem(_)));
        assert!(matches!(refusal(&key, &cert), LeafError::NoCertificate));
        assert!(matches!(refusal(&cert, ""), LeafError::NoKey));
    }

    #[test]
    fn a_wildcard_covers_one_label() {
        let (cert, key) = pair("*.a.example");
        let leaf = Leaf::from_pem(&cert, &key).unwrap();
        assert_eq!(
            ["x.a.example", "a.example", "y.x.a.example", "a"].map(|host| leaf.covers(host)),
            [true, false, false, false]
        );
    }
}
