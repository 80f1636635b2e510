//! The secrets of tokens as they are stored, with encrypted copies where the setting `acl.store_secrets` asks for them. A
//! copy is bound to its secret's digest, so it cannot be moved to another token.

use crate::ServerState;
use pki::SealError;

/// A secret in the forms that a token stores.
pub struct StoredSecret {
    pub digest: [u8; 32],
    pub sealed: Option<Vec<u8>>,
}

pub fn store_secret(state: &ServerState, secret: &str) -> Result<StoredSecret, SealError> {
    let digest = pki::sha256(secret.as_bytes());
    let is_kept = state.config().acl.store_secrets == Some(true);
    let sealed = if is_kept { Some(state.seal().seal_as(&purpose(&digest), secret.as_bytes())?) } else { None };
    Ok(StoredSecret { digest, sealed })
}

/// `None` if the secret was not stored, or was encrypted by a cluster with another seal key.
pub fn open_secret(state: &ServerState, digest: &[u8; 32], sealed: Option<&[u8]>) -> Option<String> {
    String::from_utf8(state.seal().open_as(&purpose(digest), sealed?).ok()?).ok()
}

fn purpose(digest: &[u8; 32]) -> Vec<u8> {
    [b"meshctl token 1\0", &digest[..]].concat()
}
