//! Signs and verifies JSON web tokens (RFC 7519) with RS256, the algorithm that Vault and the clouds accept.

use crate::{NoRandomness, random, sha256};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents};
use rsa::PrivateKey;
use rsa::pkcs8::EncodePrivateKey;
use rsa::rand_core::{TryCryptoRng, TryRng};

const KEY_BITS: usize = 2048;
/// 65537, big-endian.
const EXPONENT: &[u8] = &[1, 0, 1];

#[derive(Debug, thiserror::Error)]
pub enum SignerError {
    #[error("failed to generate an RSA key")]
    Create(#[source] rsa::Error),
    #[error("failed to encode the new RSA key")]
    Encode(#[source] rsa::pkcs8::Error),
    #[error("invalid signing key: {0}")]
    Load(ring::error::KeyRejected),
    #[error("failed to sign the token")]
    Sign,
}

/// A key that signs tokens.
pub struct Signer {
    id: String,
    key: RsaKeyPair,
}

impl Signer {
    /// Generates a key, which takes about a tenth of a second. Returns it with its private part in PKCS#8 DER.
    pub fn create() -> Result<(Self, Vec<u8>), SignerError> {
        let key = PrivateKey::new(&mut OsRandom, KEY_BITS).map_err(SignerError::Create)?;
        let der = key.to_pkcs8_der().map_err(SignerError::Encode)?;
        Ok((Self::load(der.as_bytes())?, der.as_bytes().to_vec()))
    }

    pub fn load(key_der: &[u8]) -> Result<Self, SignerError> {
        let key = RsaKeyPair::from_pkcs8(key_der).map_err(SignerError::Load)?;
        let digest = sha256(&modulus(&key));
        Ok(Self { id: hex::encode(&digest[..16]), key })
    }

    /// Identifies the key in tokens. It is derived from the public key.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The modulus of the public key, big-endian. The exponent is 65537.
    pub fn modulus(&self) -> Vec<u8> {
        modulus(&self.key)
    }

    /// Returns the signed token for these claims, a JSON object.
    pub fn sign(&self, claims: &str) -> Result<String, SignerError> {
        let header = format!(r#"{{"alg":"RS256","kid":"{}","typ":"JWT"}}"#, self.id);
        let signed = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
        let mut signature = vec![0; self.key.public().modulus_len()];
        let outcome = self.key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), signed.as_bytes(), &mut signature);
        outcome.map_err(|_| SignerError::Sign)?;
        Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}

/// A token as a client presents it. Nothing in it may be trusted before it is verified.
pub struct UnverifiedToken<'a> {
    signed: &'a str,
    signature: Vec<u8>,
    header: Vec<u8>,
    claims: Vec<u8>,
}

impl<'a> UnverifiedToken<'a> {
    /// `None` if the text is not a JWT.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (signed, signature) = text.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let [signature, header, claims] = [signature, header, claims].map(|part| URL_SAFE_NO_PAD.decode(part).ok());
        Some(Self { signed, signature: signature?, header: header?, claims: claims? })
    }

    /// A JSON object that names the algorithm and the key.
    pub fn header(&self) -> &[u8] {
        &self.header
    }

    /// The claims, if the key with this modulus has signed them with RS256. Whatever algorithm the header names
    /// makes no difference.
    pub fn verify(self, modulus: &[u8]) -> Option<Vec<u8>> {
        let key = RsaPublicKeyComponents { n: modulus, e: EXPONENT };
        let verified = key.verify(&RSA_PKCS1_2048_8192_SHA256, self.signed.as_bytes(), &self.signature);
        verified.is_ok().then_some(self.claims)
    }
}

fn modulus(key: &RsaKeyPair) -> Vec<u8> {
    RsaPublicKeyComponents::<Vec<u8>>::from(key.public()).n
}

/// The kernel's random numbers, in the form that the crate `rsa` takes.
struct OsRandom;

impl TryRng for OsRandom {
    type Error = NoRandomness;

    fn try_next_u32(&mut self) -> Result<u32, NoRandomness> {
        random().map(u32::from_ne_bytes)
    }

    fn try_next_u64(&mut self) -> Result<u64, NoRandomness> {
        random().map(u64::from_ne_bytes)
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), NoRandomness> {
        ring::rand::SecureRandom::fill(&SystemRandom::new(), bytes).map_err(|_| NoRandomness)
    }
}

impl TryCryptoRng for OsRandom {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_verified_with_what_is_published_of_its_key() {
        let (signer, key_der) = Signer::create().expect("a key");
        let again = Signer::load(&key_der).expect("the same key");
        assert_eq!((again.id(), again.modulus()), (signer.id(), signer.modulus()));
        let token = again.sign(r#"{"sub":"a"}"#).expect("signed");
        let verified = |token: &str| UnverifiedToken::parse(token).and_then(|token| token.verify(&signer.modulus()));
        assert_eq!(verified(&token).as_deref(), Some(&br#"{"sub":"a"}"#[..]));
        let (signed, signature) = token.rsplit_once('.').expect("three parts");
        let (header, _) = signed.split_once('.').expect("two parts");
        let claims = URL_SAFE_NO_PAD.encode(r#"{"sub":"b"}"#);
        for forged in [format!("{header}.{claims}.{signature}"), format!("{signed}."), "a.b".to_owned()] {
            assert_eq!(verified(&forged), None, "{forged}");
        }
    }
}
