//! `/v1/kv`.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KvPair {
    pub key: String,
    /// Base64; `None` if empty.
    pub value: Option<String>,
    pub flags: u64,
    pub lock_index: u64,
    pub create_index: u64,
    pub modify_index: u64,
    /// The session that holds the key's lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
}
