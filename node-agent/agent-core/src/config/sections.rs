//! Sections of the configuration. Each belongs to one subsystem, which gets only that section.

use config::{Aws, DrainOnShutdown, LeaveOn};
use ipnet::Ipv4Net;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::oneshot;

pub use vault::VaultConfig;

/// What a node needs to join a cluster.
#[derive(Clone, Debug)]
pub struct JoinConfig {
    /// The node's name.
    pub name: String,
    /// RPC addresses of servers, as `host:port` or cloud queries.
    pub servers: Vec<String>,
    pub token: Option<String>,
    pub secrets: pki::JoinSecrets,
}

/// Asks the server of this node to join the cluster of another one.
#[derive(Debug)]
pub struct JoinRequest {
    /// As `host:port`.
    pub address: String,
    /// The error is the message for the client.
    pub reply: oneshot::Sender<Result<(), String>>,
}

/// How much of the machine tasks may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLimits {
    /// Replaces the detected value.
    pub cpu_mhz: Option<u64>,
    pub memory_mb: Option<u64>,
    pub reserved_cpu_mhz: u64,
    pub reserved_memory_mb: u64,
    pub reserved_disk_mb: u64,
}

impl Default for NodeLimits {
    /// By default, reserves enough memory that tasks cannot starve the agent and the system.
    fn default() -> Self {
        let (reserved_cpu_mhz, reserved_memory_mb, reserved_disk_mb) = (0, 128, 0);
        Self { cpu_mhz: None, memory_mb: None, reserved_cpu_mhz, reserved_memory_mb, reserved_disk_mb }
    }
}

/// Limits beyond which directories of ended allocations are removed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GcLimits {
    /// Time between two garbage collections.
    pub interval: Duration,
    /// Percent of the file system's space in use, by any program.
    pub disk_usage_max: f64,
    /// Percent of the file system's inodes in use.
    pub inode_usage_max: f64,
    /// Number of ended allocations to keep at most.
    pub allocs_max: usize,
}

impl Default for GcLimits {
    /// Nomad's defaults.
    fn default() -> Self {
        Self { interval: Duration::from_secs(60), disk_usage_max: 80.0, inode_usage_max: 70.0, allocs_max: 50 }
    }
}

/// Where CNI configuration files and plugins are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CniDirectories {
    /// Contains one configuration file per network.
    pub networks: PathBuf,
    /// Searched for the plugins' executables.
    pub plugins: Vec<PathBuf>,
}

impl Default for CniDirectories {
    fn default() -> Self {
        Self { networks: "/opt/cni/config".into(), plugins: vec!["/opt/cni/bin".into()] }
    }
}

/// Where the join token comes from, and when the node drains itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LifecycleConfig {
    pub aws: Aws,
    pub drain_on_shutdown: Option<DrainOnShutdown>,
    pub leave_on: LeaveOn,
}

/// A `host_network` block: selects one of the node's addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkRule {
    pub cidr: Option<Ipv4Net>,
    pub interface: Option<String>,
    pub reserved_ports: BTreeSet<u16>,
}

/// The `telemetry` block of a configuration file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Telemetry {
    pub tasks: bool,
    pub node: bool,
    pub host: HostLabel,
}

/// Value of the metric label `host`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HostLabel {
    #[default]
    Hostname,
    NodeName,
    None,
}

/// Where dynamic host volumes and their plugins are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DynamicVolumes {
    /// `None`: `host_volumes` in the data directory.
    pub volumes_dir: Option<PathBuf>,
    /// `None`: `host_volume_plugins` in the data directory.
    pub plugin_dir: Option<PathBuf>,
    /// Only directories below these may be registered as volumes.
    pub register_dirs: Vec<PathBuf>,
}
