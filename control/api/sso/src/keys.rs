//! The public keys of a provider, and ring as the backend with which `jsonwebtoken` checks signatures.
//!
//! Only asymmetric algorithms exist here, so no public key can be mistaken for an HMAC secret.

use crate::error::{InvalidInput, LoginError};
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use ring::signature::{self as ring_signature, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde_json::Value;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

/// A token without a key ID is checked against every key.
const KEYS_MAX: usize = 64;

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() })),
    key_utils: KeyUtils::new_unimplemented(),
};

#[derive(Debug, Default)]
pub struct KeySet(Vec<Key>);

#[derive(Debug)]
struct Key {
    id: Option<String>,
    /// The only algorithm that the provider uses it with, if it says so.
    algorithm: Option<String>,
    key: DecodingKey,
}

impl KeySet {
    /// Reads a JWK set (RFC 7517). Keys that are not for signatures, or of an unsupported kind, are left out.
    pub fn from_jwks(document: &[u8]) -> Result<Self, LoginError> {
        #[derive(Deserialize)]
        struct Document {
            keys: Vec<Value>,
        }
        let invalid = |text: &str| LoginError::Response(text.to_owned());
        let Document { keys } = serde_json::from_slice(document).map_err(|_| invalid("expected a JWK set"))?;
        let keys: Vec<Key> = keys.into_iter().filter_map(Key::from_jwk).collect();
        if (1..=KEYS_MAX).contains(&keys.len()) {
            Ok(Self(keys))
        } else {
            Err(invalid("expected a JWK set with 1 to 64 public keys for signatures"))
        }
    }

    /// Reads public keys or certificates.
    pub fn from_pems(pems: &[String]) -> Result<Self, InvalidInput> {
        let keys = pems.iter().map(|pem| Some(Key { id: None, algorithm: None, key: parse_pem(pem)? }));
        let text = "invalid JWTValidationPubKeys: expected up to 64 RSA, ECDSA or Ed25519 public keys as PEM";
        let keys = keys.collect::<Option<Vec<_>>>().filter(|keys| keys.len() <= KEYS_MAX);
        keys.map(Self).ok_or_else(|| InvalidInput(text.to_owned()))
    }

    /// Checks the signature, in base64url, of a message.
    pub(crate) fn verify(
        &self,
        algorithm: Algorithm,
        key_id: Option<&str>,
        message: &str,
        signature: &str,
    ) -> Result<(), LoginError> {
        // Fails if it is installed already.
        let _ = RING.install_default();
        let mut candidates = self.0.iter().filter(|key| key.fits(algorithm, key_id)).peekable();
        candidates.peek().ok_or(LoginError::UnknownKey)?;
        let has_signed = |key: &Key| {
            jsonwebtoken::crypto::verify(signature, message.as_bytes(), &key.key, algorithm).unwrap_or(false)
        };
        if candidates.any(has_signed) { Ok(()) } else { Err(LoginError::Signature) }
    }
}

impl Key {
    fn from_jwk(value: Value) -> Option<Self> {
        let algorithm = value["alg"].as_str().map(str::to_owned);
        let jwk: Jwk = serde_json::from_value(value).ok()?;
        let key = DecodingKey::from_jwk(&jwk).ok().filter(|key| key.family() != AlgorithmFamily::Hmac)?;
        let is_for_signatures = jwk.common.public_key_use.is_none_or(|purpose| purpose == PublicKeyUse::Signature);
        is_for_signatures.then_some(Self { id: jwk.common.key_id, algorithm, key })
    }

    fn fits(&self, algorithm: Algorithm, id: Option<&str>) -> bool {
        self.key.family().algorithms().contains(&algorithm)
            && self.algorithm.as_deref().is_none_or(|own| parse_algorithm(own) == Some(algorithm))
            && self.id.as_deref().zip(id).is_none_or(|(own, wanted)| own == wanted)
    }
}

/// `None` for `none`, for HMAC and for unknown names.
pub(crate) fn parse_algorithm(name: &str) -> Option<Algorithm> {
    name.parse().ok().filter(|algorithm| !AlgorithmFamily::Hmac.algorithms().contains(algorithm))
}

fn parse_pem(text: &str) -> Option<DecodingKey> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(text.trim().as_bytes()).ok()?;
    match pem.label.as_str() {
        "PUBLIC KEY" => from_key_info(&SubjectPublicKeyInfo::from_der(&pem.contents).ok()?.1),
        "CERTIFICATE" => from_key_info(pem.parse_x509().ok()?.public_key()),
        _ => None,
    }
}

fn from_key_info(info: &SubjectPublicKeyInfo<'_>) -> Option<DecodingKey> {
    let bytes: &[u8] = &info.subject_public_key.data;
    // The OIDs of RFC 3279 and RFC 8410.
    match info.algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.1" => Some(DecodingKey::from_rsa_der(bytes)),
        "1.2.840.10045.2.1" => Some(DecodingKey::from_ec_der(bytes)),
        "1.3.101.112" => Some(DecodingKey::from_ed_der(bytes)),
        _ => None,
    }
}

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl RingVerifier {
    fn is_valid(&self, message: &[u8], signature: &[u8]) -> bool {
        let with = |algorithm: &'static dyn ring_signature::VerificationAlgorithm| match self.key.kind() {
            DecodingKeyKind::SecretOrDer(key) => {
                UnparsedPublicKey::new(algorithm, key).verify(message, signature).is_ok()
            }
            DecodingKeyKind::RsaModulusExponent { .. } => false,
        };
        let with_rsa = |parameters: &'static RsaParameters| match self.key.kind() {
            DecodingKeyKind::SecretOrDer(_) => with(parameters),
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                // Some providers pad the modulus, which ring refuses.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                RsaPublicKeyComponents { n, e: e.as_slice() }.verify(parameters, message, signature).is_ok()
            }
        };
        match self.algorithm {
            Algorithm::RS256 => with_rsa(&ring_signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => with_rsa(&ring_signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => with_rsa(&ring_signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => with_rsa(&ring_signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => with_rsa(&ring_signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => with_rsa(&ring_signature::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => with(&ring_signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => with(&ring_signature::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => with(&ring_signature::ED25519),
            _ => false,
        }
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        if self.is_valid(message, signature) { Ok(()) } else { Err(signature::Error::new()) }
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}
