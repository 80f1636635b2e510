//! The gossip keyring. Its keys (`encrypt`) are used only for joining here, and come only from the configuration.

use crate::response::{ApiResult, HttpError};
use ordered::CollectMap;
use server::{JoinKey, ServerState};
use std::collections::BTreeMap;

/// This server's keys, each with the number of members that are known to have it. A key admits new servers, so only
/// its fingerprint is shown.
pub fn list(state: &ServerState) -> Result<BTreeMap<String, usize>, HttpError> {
    let keys = &state.config().join_secrets.keys;
    if keys.is_empty() {
        return Err(HttpError::internal(
            "Keyring is empty (encryption not enabled): `encrypt` is not set. Servers and agents use TLS regardless",
        ));
    }
    Ok(keys.iter().map(JoinKey::fingerprint).map(|fingerprint| (fingerprint, 1)).collect_map())
}

pub async fn reject_change() -> ApiResult {
    Err(HttpError::not_implemented(
        "changing the keyring through the API is not supported: the key is used only for joining, and members keep \
         their certificates. Change `encrypt` in the configuration, and restart the servers one at a time",
    ))
}
