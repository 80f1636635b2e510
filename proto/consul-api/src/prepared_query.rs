//! `/v1/query`.

use crate::{Nullable, QueryMeta};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PreparedQuery {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    pub session: String,
    /// Always empty: a query runs with the token of its caller.
    pub token: String,
    pub template: QueryTemplate,
    pub service: QueryService,
    #[serde(rename = "DNS")]
    pub dns: QueryDns,
    pub create_index: u64,
    pub modify_index: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct QueryTemplate {
    /// `name_prefix_match`, or empty if the query is not a template.
    #[serde(rename = "Type")]
    pub kind: String,
    pub regexp: String,
    pub remove_empty_tags: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryService {
    pub service: String,
    pub tags: Nullable<Vec<String>>,
    pub node_meta: Nullable<BTreeMap<String, String>>,
    pub service_meta: Nullable<BTreeMap<String, String>>,
    #[serde(rename = "IgnoreCheckIDs")]
    pub ignore_check_ids: Nullable<Vec<String>>,
    /// Always false.
    pub connect: bool,
    pub near: String,
    pub only_passing: bool,
    pub failover: QueryFailover,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryFailover {
    pub nearest_n: u32,
    pub datacenters: Nullable<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct QueryDns {
    /// Such as `10s`; empty for none.
    #[serde(rename = "TTL")]
    pub ttl: String,
}

/// `/v1/query/<name>/explain`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryExplanation {
    pub query: PreparedQuery,
    #[serde(flatten)]
    pub meta: QueryMeta,
}

/// `/v1/query/<name>/execute`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryExecution {
    pub service: String,
    /// Each is a [`crate::ServiceEntry`]. Those from another region are passed on as it has sent them.
    #[serde(deserialize_with = "crate::or_default")]
    pub nodes: Vec<Value>,
    #[serde(rename = "DNS")]
    pub dns: QueryDns,
    pub datacenter: String,
    pub failovers: usize,
    #[serde(flatten)]
    pub meta: QueryMeta,
}

/// The body that creates or updates a query. It includes unsupported fields, so that they can be rejected by name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct PreparedQueryRequest {
    pub name: String,
    pub session: String,
    pub token: String,
    pub template: QueryTemplate,
    pub service: QueryServiceRequest,
    #[serde(rename = "DNS")]
    pub dns: QueryDns,
    /// Ignored, like the indices. Clients send back what they have read.
    #[serde(rename = "ID")]
    pub id: String,
    pub create_index: u64,
    pub modify_index: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct QueryServiceRequest {
    pub service: String,
    pub tags: Vec<String>,
    pub node_meta: BTreeMap<String, String>,
    pub service_meta: BTreeMap<String, String>,
    pub near: String,
    pub only_passing: bool,
    pub failover: FailoverRequest,
    pub connect: bool,
    #[serde(rename = "IgnoreCheckIDs")]
    pub ignore_check_ids: Vec<String>,
    pub sameness_group: String,
    pub namespace: String,
    pub partition: String,
    pub peer: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct FailoverRequest {
    pub nearest_n: u32,
    pub datacenters: Vec<String>,
    pub targets: Vec<FailoverTarget>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct FailoverTarget {
    pub datacenter: String,
    pub peer: String,
    pub partition: String,
    pub namespace: String,
}
