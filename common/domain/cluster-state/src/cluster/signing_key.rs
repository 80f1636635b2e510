//! The keys with which servers sign workload identities.

use model::{Index, Timestamp};

/// A key that signs workload identities. The newest one signs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SigningKey {
    /// The key id (`kid`) in the header of the tokens that the key signed.
    pub id: String,
    /// The modulus of the RSA public key, big-endian. The exponent is 65537.
    pub modulus: Vec<u8>,
    /// The private key in PKCS#8 DER, sealed with a key that only servers have.
    pub sealed_key: Vec<u8>,
    pub created_at: Timestamp,
    pub created_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SigningKeyChange {
    /// The key signs from now on. Refused unless `replaced` is the id of the newest key.
    Add { key: SigningKey, replaced: Option<String> },
    /// Tokens that these keys signed are no longer valid. The newest key cannot be removed.
    Remove { ids: Vec<String> },
}
