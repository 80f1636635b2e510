//! How an agent tells a server of the requests that it has served itself. Only servers know who holds a token.

use serde::{Deserialize, Serialize};

/// Where agents post a [`NodeReport`]. Their clients cannot reach it.
pub const REPORT_PATH: &str = "/audit/report";

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    pub requests: Vec<NodeRequest>,
    /// How many the agent has dropped, because its queue was full.
    pub dropped: u64,
}

/// A caller that only the agent can recognize.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LocalCaller {
    Root,
    RecoveryToken,
}

/// It has no `Debug`, because it holds a token.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeRequest {
    pub token: Option<String>,
    pub local_caller: Option<LocalCaller>,
    /// The path without the query, for filters.
    pub path: String,
    /// All but the identity and the node.
    pub entry: crate::Entry,
}
