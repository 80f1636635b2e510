//! Encryption of the CA's private key: AES-256-GCM under a key that only servers hold, so that a copy of the
//! replicated state (a snapshot, a backup) does not contain a usable CA.

use crate::{NoRandomness, random};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use std::fmt;

/// Authenticated together with the sealed CA key, so that nothing else sealed under the same key can pass for
/// it.
const PURPOSE: &[u8] = b"meshctl ca key 1";

#[derive(Clone)]
pub struct SealKey([u8; 32]);

#[derive(Debug, thiserror::Error)]
pub enum SealError {
    #[error("invalid seal key: expected 32 bytes, found {0}; copy seal.key from another server's data directory")]
    KeyLength(usize),
    #[error("failed to unseal: wrong seal key or corrupt data; copy seal.key from another server")]
    Open,
    #[error("failed to seal")]
    Seal,
    #[error(transparent)]
    Randomness(#[from] NoRandomness),
}

impl SealKey {
    pub fn generate() -> Result<Self, SealError> {
        Ok(Self(random()?))
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, SealError> {
        bytes.try_into().map(Self).map_err(|_| SealError::KeyLength(bytes.len()))
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Identifies the key in messages without revealing it.
    pub fn fingerprint(&self) -> String {
        let digest = crate::sha256(&[b"meshctl seal key 1".as_slice(), &self.0].concat());
        hex::encode(&digest[..8])
    }

    /// `nonce | ciphertext | tag`.
    pub fn seal(&self, plain: &[u8]) -> Result<Vec<u8>, SealError> {
        self.seal_as(PURPOSE, plain)
    }

    pub fn open(&self, sealed: &[u8]) -> Result<Vec<u8>, SealError> {
        self.open_as(PURPOSE, sealed)
    }

    /// As [`SealKey::seal`], for other data than the CA's key. Only a caller that gives the same purpose can open
    /// it.
    pub fn seal_as(&self, purpose: &[u8], plain: &[u8]) -> Result<Vec<u8>, SealError> {
        let nonce: [u8; NONCE_LEN] = random()?;
        let mut body = plain.to_vec();
        self.cipher()?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(purpose), &mut body)
            .map_err(|_| SealError::Seal)?;
        Ok([nonce.as_slice(), &body].concat())
    }

    pub fn open_as(&self, purpose: &[u8], sealed: &[u8]) -> Result<Vec<u8>, SealError> {
        let (nonce, body) = sealed.split_at_checked(NONCE_LEN).ok_or(SealError::Open)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| SealError::Open)?;
        let mut body = body.to_vec();
        let plain = self.cipher()?.open_in_place(nonce, Aad::from(purpose), &mut body).map_err(|_| SealError::Open)?;
        Ok(plain.to_vec())
    }

    fn cipher(&self) -> Result<LessSafeKey, SealError> {
        UnboundKey::new(&AES_256_GCM, &self.0).map(LessSafeKey::new).map_err(|_| SealError::KeyLength(self.0.len()))
    }
}

impl fmt::Debug for SealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SealKey(hidden)")
    }
}
