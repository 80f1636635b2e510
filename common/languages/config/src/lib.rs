//! Reads the configuration files of servers and agents: meshctl's own, and those of Nomad, Consul and fabio.
//!
//! ```text
//! files -> document (one tree, with positions) -> [compat (to native keys)] -> blocks (one parser each) -> Settings
//! ```
//!
//! Several files make one configuration: a key in a later file overrides the same key in an earlier one, and blocks are
//! merged. Either all files are accepted or none; the error lists every problem with its file, line and column.

mod acl;
mod address;
mod blocks;
mod cloud_query;
pub mod compat;
mod definitions;
mod known_keys;

pub use acl::{AclConfig, ConsulTokens};
pub use address::{AddressError, HostPort, JoinAddress};
pub use blocks::audit::{Audit, AuditFile, AuditFilter};
pub use blocks::aws::Aws;
pub use blocks::certificates::{Acme, Certificates, IssuedHosts, VaultKv, VaultPki};
pub use blocks::client::{
    AgentMode, ArtifactLimits, BackupStore, Client, ClientGateway, CniDirectories, ContainerConfig, ContainerRuntime,
    DataPathConfig, DiskLimits, DriverFilter, DynamicVolumes, GcLimits, MasqueradeMode, NetworkRule, NodeConfig,
    NodeLimits, PressureLimits, Registry, TaskConfig, UplinkModeSetting,
};
pub use blocks::consul_api::{ConsulApi, Definition};
pub use blocks::drain::{DrainOnShutdown, LeaveOn};
pub use blocks::federation::Federation;
pub use blocks::ingress::{AuthScheme, ClientCertificates, ExternalAuth, Ingress, SlotPorts};
pub use blocks::join::{Join, JoinCertificate, Secret};
pub use blocks::listeners::{Addresses, Listener, Listeners, Ports, UnixSockets};
pub use blocks::log_sinks::{LogSink, SyslogEndpoint};
pub use blocks::otlp::{ClientTls, OtlpCollector, Tracing};
pub use blocks::plugins::{ContainerEngine, Plugins};
pub use blocks::server::{Autopilot, RaftTuning, SchedulerDefaults, SearchLimits, Server, ServerGc};
pub use blocks::snapshots::{SnapshotDestination, Snapshots};
pub use blocks::tls::Tls;
pub use blocks::vault::{DefaultIdentity, Vault};
pub use cloud_query::{CloudQuery, CloudQueryError, Provider};
pub use document::{ConfigError, Problem};

use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// The parsed configuration. An unset key has its default, or is `None` if the default depends on the program, on
/// flags or on the machine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    /// Whether the APIs behave exactly as Nomad's and Consul's where meshctl's own behaviour differs.
    pub compatibility_mode: Option<bool>,
    pub name: Option<String>,
    pub region: Option<String>,
    pub datacenter: Option<String>,
    pub data_dir: Option<PathBuf>,
    /// The log level, `trace` to `error`.
    pub log_level: Option<String>,
    /// Whether the log is written as JSON.
    pub log_json: Option<bool>,
    pub log_file: Option<LogFile>,
    pub pid_file: Option<PathBuf>,
    /// The address to listen on unless `addresses` says otherwise.
    pub bind: Option<IpAddr>,
    pub addresses: Addresses,
    pub ports: Ports,
    pub listeners: Listeners,
    pub advertise: Advertise,
    pub join: Join,
    pub consul_api: ConsulApi,
    pub dns: Dns,
    /// Ingress of a node: HTTP for services with `urlprefix-` tags.
    pub ingress: Ingress,
    pub client: Option<Client>,
    pub server: Option<Server>,
    pub autopilot: Option<Autopilot>,
    pub plugins: Plugins,
    pub acl: AclConfig,
    pub audit: Audit,
    pub telemetry: Telemetry,
    pub limits: Limits,
    pub vault: Option<Vault>,
    /// TLS for the HTTP APIs.
    pub tls: Option<Tls>,
    pub aws: Option<Aws>,
    pub leave_on: LeaveOn,
}

/// The `dns` block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dns {
    /// The cluster's DNS zone.
    pub domain: String,
    /// Consul DNS servers for names under `.consul` that the cluster does not have.
    pub consul: Vec<HostPort>,
    /// Upstream nameservers for all other names, instead of the host's.
    pub recursors: Vec<SocketAddr>,
    /// Clients that may use recursion, besides allocations and the host itself.
    pub allow_recursion: Vec<IpNet>,
    /// Queries per second that the uplink's XDP program answers for each client outside the node. `None`: it answers
    /// none.
    pub xdp_rate_limit: Option<u32>,
    /// How long a nameserver may take to answer a forwarded query.
    pub recursor_timeout: Option<Duration>,
    /// TTLs in seconds of instances' records, by a service's name or by a prefix that ends in `*`.
    pub service_ttls: BTreeMap<String, u32>,
    /// The TTL of nodes' records, in seconds.
    pub node_ttl: u32,
}

impl Default for Dns {
    fn default() -> Self {
        Self {
            domain: "cluster".to_owned(),
            consul: Vec::new(),
            recursors: Vec::new(),
            allow_recursion: Vec::new(),
            xdp_rate_limit: Some(1_000),
            recursor_timeout: None,
            service_ttls: BTreeMap::new(),
            node_ttl: 0,
        }
    }
}

/// Which optional metrics a node publishes, and with which labels for the machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Telemetry {
    pub tasks: bool,
    pub node: bool,
    pub host: HostLabel,
    /// Whether reading a node's metrics takes a token that may read the node.
    pub requires_token: bool,
}

/// Value of the metric label `host`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HostLabel {
    #[default]
    Hostname,
    NodeName,
    None,
}

/// Limits of the HTTP API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Connections from one address; 0 means no limit.
    pub http_max_conns_per_client: Option<u32>,
    /// Maximum size of a request's body to a server, in bytes.
    pub http_max_req_len: Option<u32>,
    pub https_handshake_timeout: Option<Duration>,
    pub rpc_handshake_timeout: Option<Duration>,
}

/// A file that gets the log in addition to standard error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFile {
    pub path: PathBuf,
    pub rotate_bytes: Option<u64>,
    pub rotate_after: Duration,
    /// How many rotated files are kept. `None`: all.
    pub rotated_max: Option<usize>,
}

/// The addresses at which other machines reach this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Advertise {
    pub http: Option<HostPort>,
    pub rpc: Option<HostPort>,
}

/// Reads files with native keys only, given as name and text, as one configuration. Files that start with `{` or whose
/// names end in `.json` are parsed as JSON, all others as HCL. [`compat::load`] also takes the keys of other programs.
pub fn read(files: &[(String, String)]) -> Result<Settings, ConfigError> {
    let mut reader = document::Reader::new(files);
    let top = reader.top();
    let settings = blocks::top_level::settings(top, &mut reader);
    reader.into_result().map(|_| settings)
}

#[cfg(test)]
mod tests;
