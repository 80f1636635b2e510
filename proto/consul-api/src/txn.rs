//! `/v1/txn`.

use crate::{CatalogCheckRequest, CatalogNodeRequest, CatalogServiceRequest, HealthCheck, KvPair, Node, Service};
use serde::{Deserialize, Serialize};

/// An operation of a transaction. Exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct TxnOp {
    #[serde(rename = "KV")]
    pub kv: Option<TxnKvOp>,
    pub node: Option<TxnNodeOp>,
    pub service: Option<TxnServiceOp>,
    pub check: Option<TxnCheckOp>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct TxnKvOp {
    pub verb: String,
    pub key: String,
    /// Base64.
    pub value: String,
    pub flags: u64,
    pub index: u64,
    pub session: String,
    pub namespace: String,
    pub partition: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TxnNodeOp {
    pub verb: String,
    pub node: CatalogNodeRequest,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TxnServiceOp {
    pub verb: String,
    pub node: String,
    pub service: CatalogServiceRequest,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TxnCheckOp {
    pub verb: String,
    pub check: CatalogCheckRequest,
}

/// Has either results or errors.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TxnResponse {
    pub results: Option<Vec<TxnResult>>,
    pub errors: Option<Vec<TxnError>>,
    /// Only if the transaction has no writes.
    #[serde(flatten)]
    pub meta: Option<crate::QueryMeta>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum TxnResult {
    #[serde(rename = "KV")]
    Kv(KvPair),
    Node(Node),
    Service(Box<Service>),
    Check(HealthCheck),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TxnError {
    pub op_index: u32,
    pub what: String,
}
