//! Encryption of variables. The items are encrypted with the servers' key and bound to their path,
//! so that they cannot be substituted for those of another variable.

use model::Variable;
use pki::SealKey;
use std::collections::BTreeMap;

/// The context to which a variable's encrypted items are bound.
pub(crate) fn purpose(namespace: &str, path: &str) -> Vec<u8> {
    format!("meshctl variable 1\0{namespace}\0{path}").into_bytes()
}

/// Decrypts a variable's items. The error is a message for users.
pub(crate) fn open(seal: &SealKey, variable: &Variable) -> Result<BTreeMap<String, String>, String> {
    let bytes = seal.open_as(&purpose(&variable.namespace, &variable.path), &variable.sealed);
    let bytes = bytes.map_err(|error| format!("variable {}: {error}", variable.path))?;
    serde_json::from_slice(&bytes)
        .map_err(|_| format!("variable {}: its items are damaged; set it again", variable.path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Index, Timestamp};

    #[test]
    fn items_decrypt_only_under_their_own_path() {
        let seal = SealKey::generate().unwrap();
        let sealed = seal.seal_as(&purpose("default", "a"), br#"{"k":"v"}"#).unwrap();
        let at = |path: &str| Variable {
            namespace: "default".to_owned(),
            path: path.to_owned(),
            sealed: sealed.clone(),
            created_at: Timestamp(1),
            modified_at: Timestamp(1),
            created_at_index: Index(1),
            modified_at_index: Index(1),
        };
        assert_eq!(open(&seal, &at("a")).unwrap()["k"], "v");
        assert!(open(&seal, &at("b")).unwrap_err().contains("unsealed"));
        assert!(open(&SealKey::generate().unwrap(), &at("a")).is_err());
    }
}
