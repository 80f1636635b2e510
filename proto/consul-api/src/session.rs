//! `/v1/session`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Session {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    pub node: String,
    /// Nanoseconds.
    pub lock_delay: u64,
    pub behavior: String,
    /// Such as `15s`; empty for none.
    #[serde(rename = "TTL")]
    pub ttl: String,
    /// All checks, for clients that are older than the two lists below.
    #[serde(deserialize_with = "crate::or_default")]
    pub checks: Vec<String>,
    #[serde(deserialize_with = "crate::or_default")]
    pub node_checks: Vec<String>,
    pub service_checks: Option<Vec<SessionServiceCheck>>,
    pub create_index: u64,
    pub modify_index: u64,
}

/// The body of `/v1/session/create`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct SessionRequest {
    pub name: String,
    pub node: Option<String>,
    #[serde(rename = "TTL")]
    pub ttl: Option<String>,
    /// A duration as text, or a number.
    pub lock_delay: Option<Value>,
    pub behavior: Option<String>,
    /// Without this and `node_checks`, the session ends with its node.
    pub checks: Option<Vec<String>>,
    pub node_checks: Option<Vec<String>>,
    pub service_checks: Vec<SessionServiceCheck>,
    pub namespace: String,
    /// Ignored, like the indices. Clients send the fields of the type that they read.
    #[serde(rename = "ID")]
    pub id: String,
    pub create_index: u64,
    pub modify_index: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SessionServiceCheck {
    #[serde(rename = "ID")]
    pub id: String,
    pub namespace: String,
}
