//! `/v1/connect/intentions`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Intention {
    #[serde(rename = "SourceNS")]
    pub source_ns: String,
    pub source_name: String,
    #[serde(rename = "DestinationNS")]
    pub destination_ns: String,
    pub destination_name: String,
    pub source_type: String,
    /// `allow` or `deny`.
    pub action: String,
    pub description: String,
    pub precedence: u32,
    pub create_index: u64,
    pub modify_index: u64,
}

/// `/v1/connect/intentions/check`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IntentionCheck {
    pub allowed: bool,
}

/// The body of `PUT /v1/connect/intentions/exact`. Source and destination are query parameters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IntentionRequest {
    pub action: Option<String>,
    pub description: String,
    pub source_type: String,
    /// Layer 7 rules, which are not supported.
    pub permissions: Vec<Value>,
}
