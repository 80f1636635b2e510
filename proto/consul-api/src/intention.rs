//! `/v1/connect/intentions`.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Intention {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "SourceNS")]
    pub source_ns: String,
    pub source_name: String,
    #[serde(rename = "DestinationNS")]
    pub destination_ns: String,
    pub destination_name: String,
    /// The source's region, if that is another.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source_peer: String,
    pub source_type: String,
    /// `allow` or `deny`; empty if `permissions` decide.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub action: String,
    /// Rules for HTTP requests, as in a `service-intentions` entry.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "crate::or_default")]
    pub permissions: Vec<Value>,
    pub description: String,
    /// Consul stores these two and never uses them.
    pub default_addr: String,
    pub default_port: u16,
    #[serde(deserialize_with = "crate::or_default")]
    pub meta: BTreeMap<String, String>,
    pub precedence: u32,
    pub created_at: String,
    pub updated_at: String,
    pub hash: String,
    pub create_index: u64,
    pub modify_index: u64,
}

/// `/v1/connect/intentions/check`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IntentionCheck {
    pub allowed: bool,
}

/// The body that creates or updates an intention. For `/v1/connect/intentions/exact`, the query names the services.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IntentionRequest {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "SourceNS")]
    pub source_ns: String,
    pub source_name: String,
    #[serde(rename = "DestinationNS")]
    pub destination_ns: String,
    pub destination_name: String,
    pub meta: BTreeMap<String, String>,
    /// The source's region, if that is another.
    pub source_peer: String,
    /// Partitions and sameness groups are not supported.
    pub source_sameness_group: String,
    pub source_partition: String,
    pub destination_partition: String,
    pub action: Option<String>,
    pub description: String,
    pub source_type: String,
    /// Rules for HTTP requests, instead of `action`.
    pub permissions: Vec<Value>,
}
