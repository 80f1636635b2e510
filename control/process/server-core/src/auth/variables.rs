//! Encryption of variables. The items are encrypted with the servers' key and bound to their path,
//! so that they cannot be substituted for those of another variable.

use cluster_state::Variable;
use pki::SealKey;
use std::collections::BTreeMap;

/// Certificates that users supply for the ingress.
pub const SUPPLIED_PREFIX: &str = "meshctl/certificates/";
/// Certificates that the leader gets from Vault and by ACME.
pub const MANAGED_PREFIX: &str = "meshctl/managed/";
/// The ACME account and its orders.
pub const ACME_PREFIX: &str = "meshctl/acme/";

/// Whether variables at this path hold private keys of the ingress.
pub fn holds_ingress_keys(path: &str) -> bool {
    [SUPPLIED_PREFIX, MANAGED_PREFIX, ACME_PREFIX].iter().any(|prefix| path.starts_with(prefix))
}

/// The context to which a variable's encrypted items are bound.
pub fn purpose(namespace: &str, path: &str) -> Vec<u8> {
    format!("meshctl variable 1\0{namespace}\0{path}").into_bytes()
}

#[derive(Debug, thiserror::Error)]
pub enum VariableError {
    #[error("failed to decrypt variable {path}: {reason}")]
    Decrypt { path: String, reason: pki::SealError },
    #[error("variable {path} is corrupt; set it again")]
    Corrupt { path: String },
}

/// Decrypts a variable's items.
pub fn open(seal: &SealKey, variable: &Variable) -> Result<BTreeMap<String, String>, VariableError> {
    let path = || variable.path.clone();
    let bytes = seal.open_as(&purpose(&variable.namespace, &variable.path), &variable.sealed);
    let bytes = bytes.map_err(|reason| VariableError::Decrypt { path: path(), reason })?;
    serde_json::from_slice(&bytes).map_err(|_| VariableError::Corrupt { path: path() })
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
            history: Default::default(),
        };
        assert_eq!(open(&seal, &at("a")).unwrap()["k"], "v");
        assert!(matches!(open(&seal, &at("b")), Err(VariableError::Decrypt { .. })));
        assert!(open(&SealKey::generate().unwrap(), &at("a")).is_err());
    }
}
