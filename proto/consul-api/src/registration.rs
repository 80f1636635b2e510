//! Requests with which programs register services and checks with their agent.
//!
//! Agents also store these types on disk, so a serialized name must not change. Fields that are not serialized are
//! unsupported or ignored.

use crate::{Locality, ServiceExtras, ServicePort};
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The body of `/v1/agent/service/register`. Some clients write field names in snake case.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct ServiceRegistration {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    pub tags: Vec<String>,
    pub meta: BTreeMap<String, String>,
    pub address: String,
    pub port: u16,
    pub weights: Option<StrictWeights>,
    pub check: Option<CheckRegistration>,
    pub checks: Vec<CheckRegistration>,
    /// Writes to the catalog may replace the tags.
    #[serde(alias = "enable_tag_override")]
    pub enable_tag_override: bool,
    #[serde(alias = "tagged_addresses")]
    pub tagged_addresses: BTreeMap<String, StrictAddress>,
    /// This field and the next six are stored only if they are set, so that earlier releases can read the others.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty", alias = "socket_path")]
    pub socket_path: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<ServicePort>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub proxy: Map<String, Value>,
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub connect: Map<String, Value>,
    /// Set by the agent for a service that it has made of another's `Connect.SidecarService`, and removes with that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub locally_registered_as_sidecar: bool,
    #[serde(skip_serializing)]
    pub namespace: String,
    #[serde(skip_serializing)]
    pub partition: String,
    /// Ignored in favour of the token of the request.
    #[serde(skip_serializing)]
    pub token: IgnoredAny,
}

impl ServiceRegistration {
    pub fn extras(&self) -> ServiceExtras {
        ServiceExtras {
            kind: self.kind.clone(),
            socket_path: self.socket_path.clone(),
            ports: self.ports.clone(),
            locality: self.locality.clone(),
            proxy: self.proxy.clone(),
            connect: self.connect.clone(),
        }
    }
}

/// Like [`crate::Weights`], but `Passing` is required and unknown fields are rejected.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct StrictWeights {
    pub passing: u16,
    #[serde(default)]
    pub warning: u16,
}

/// Like [`crate::ServiceAddress`], but unknown fields are rejected.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct StrictAddress {
    pub address: String,
    pub port: u16,
}

/// The body of `/v1/agent/check/register`, and the checks of a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct CheckRegistration {
    #[serde(rename = "ID", alias = "CheckID")]
    pub id: String,
    pub name: String,
    /// Empty for a check of the whole node.
    #[serde(rename = "ServiceID", alias = "service_id")]
    pub service_id: String,
    pub notes: String,
    /// The check's status before its first result.
    pub status: String,
    #[serde(rename = "HTTP")]
    pub http: String,
    pub method: String,
    pub header: BTreeMap<String, Vec<String>>,
    pub body: String,
    #[serde(rename = "TCP")]
    pub tcp: String,
    #[serde(rename = "TCPUseTLS", alias = "tcp_use_tls")]
    pub tcp_use_tls: bool,
    #[serde(rename = "UDP")]
    pub udp: String,
    #[serde(rename = "H2PING")]
    pub h2_ping: String,
    /// Unlike the other TLS options, this one defaults to true.
    #[serde(rename = "H2PingUseTLS", alias = "h2ping_use_tls", skip_serializing_if = "Option::is_none")]
    pub h2_ping_use_tls: Option<bool>,
    /// The id of the service whose health an alias check mirrors.
    #[serde(alias = "alias_service")]
    pub alias_service: String,
    #[serde(alias = "alias_node")]
    pub alias_node: String,
    #[serde(rename = "GRPC")]
    pub grpc: String,
    #[serde(rename = "GRPCUseTLS", alias = "grpc_use_tls")]
    pub grpc_use_tls: bool,
    #[serde(rename = "TTL", deserialize_with = "duration")]
    pub ttl: String,
    #[serde(rename = "TLSServerName", alias = "tls_server_name")]
    pub tls_server_name: String,
    #[serde(rename = "TLSSkipVerify", alias = "tls_skip_verify")]
    pub tls_skip_verify: bool,
    #[serde(deserialize_with = "duration")]
    pub interval: String,
    #[serde(deserialize_with = "duration")]
    pub timeout: String,
    pub success_before_passing: u32,
    pub failures_before_critical: u32,
    pub failures_before_warning: u32,
    #[serde(alias = "deregister_critical_service_after", deserialize_with = "duration")]
    pub deregister_critical_service_after: String,
    pub disable_redirects: bool,
    /// A script. It is never stored, so that only a configuration file can make an agent run one. Consul's Go client
    /// uses the name `ScriptArgs`.
    #[serde(skip_serializing, alias = "ScriptArgs")]
    pub args: Vec<String>,
    #[serde(skip_serializing, rename = "DockerContainerID")]
    pub docker_container_id: String,
    #[serde(skip_serializing)]
    pub shell: String,
    #[serde(skip_serializing, rename = "OSService")]
    pub os_service: String,
    #[serde(skip_serializing)]
    pub namespace: String,
    #[serde(skip_serializing)]
    pub partition: String,
    #[serde(skip_serializing)]
    pub token: IgnoredAny,
    /// Ignored: all checks have the same limit.
    #[serde(skip_serializing)]
    pub output_max_size: IgnoredAny,
}

/// The body of `/v1/agent/check/update/<id>`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct CheckUpdate {
    pub status: String,
    pub output: String,
}

/// Reads a duration as Consul does: as text, or as a number of nanoseconds.
fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text),
        Value::Number(number) if number.as_u64() == Some(0) => Ok(String::new()),
        Value::Number(number) if number.is_u64() => Ok(format!("{number}ns")),
        other => {
            Err(D::Error::custom(format!("invalid duration `{other}`: expected nanoseconds or text such as \"10s\"")))
        }
    }
}
