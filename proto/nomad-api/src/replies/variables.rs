//! Variables.

use super::{Actor, reply};
use std::collections::BTreeMap;

reply! {
    /// `GET /v1/var/<path>`. Elements of `GET /v1/vars` omit `Items`.
    Variable {
        namespace: String,
        path: String,
        create_index: u64,
        create_time: u64,
        modify_index: u64,
        modify_time: u64,
        version: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        modified_by: Option<Actor>,
        #[serde(skip_serializing_if = "Option::is_none")]
        lock: Option<VariableLock>,
        #[serde(skip_serializing_if = "Option::is_none")]
        items: Option<BTreeMap<String, String>>,
    }
}

reply! {
    VariableLock {
        #[serde(rename = "ID")]
        id: String,
        #[serde(rename = "TTL")]
        ttl: Option<String>,
        lock_delay: String,
    }
}

reply! {
    /// An element of `GET /v1/var-history/<path>`, which has `Items` only with `?version`.
    VariableVersion {
        version: u64,
        modify_time: u64,
        modified_by: Option<Actor>,
        #[serde(skip_serializing_if = "Option::is_none")]
        items: Option<BTreeMap<String, String>>,
    }
}
