//! Describes a container as a value, which is stored with the task until it ends.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Labels by which the agent recognizes its own containers.
pub const LABEL_NODE: &str = "meshctl.node";
pub const LABEL_ALLOC: &str = "meshctl.alloc";
pub const LABEL_TASK: &str = "meshctl.task";
pub const LABEL_KIND: &str = "meshctl.kind";

/// Docker's default capabilities without `NET_RAW`, as in Nomad.
pub const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// The engine's Unix socket.
    pub socket: PathBuf,
    /// Unique on the machine, and the same for every attempt to start the task.
    pub name: String,
    pub image: String,
    pub pull: Pull,
    /// Directory for locks and records of images.
    pub images: PathBuf,
    /// Replaces the image's entry point, unless empty.
    pub entrypoint: Vec<String>,
    /// Replaces the image's command, unless empty.
    pub command: Vec<String>,
    pub env: BTreeMap<String, String>,
    pub user: Option<String>,
    pub work_dir: Option<String>,
    pub hostname: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub network: Network,
    #[serde(default)]
    pub endpoint: Endpoint,
    pub dns: Dns,
    pub extra_hosts: Vec<String>,
    pub mounts: Vec<Mount>,
    #[serde(default)]
    pub volumes: Vec<ListedVolume>,
    /// Driver for volumes in `volumes` that are given by name instead of path.
    #[serde(default)]
    pub volume_driver: Option<String>,
    pub devices: Vec<Device>,
    /// The exact set of capabilities, independent of the engine's default.
    pub capabilities: Vec<String>,
    pub privileged: bool,
    pub readonly_rootfs: bool,
    pub init: bool,
    /// Disables the image's own health check.
    #[serde(default)]
    pub unchecked: bool,
    pub tty: bool,
    pub interactive: bool,
    pub security_opt: Vec<String>,
    pub sysctls: BTreeMap<String, String>,
    pub ulimits: Vec<Ulimit>,
    pub storage_opt: BTreeMap<String, String>,
    pub group_add: Vec<String>,
    pub shm_bytes: Option<u64>,
    pub ipc_mode: Option<String>,
    pub pid_mode: Option<String>,
    pub uts_mode: Option<String>,
    pub userns_mode: Option<String>,
    pub cgroupns: Option<String>,
    /// Parent cgroup; `None` for the engine's default.
    #[serde(default)]
    pub cgroup_parent: Option<String>,
    pub runtime: Option<String>,
    pub oom_score_adj: Option<i64>,
    /// Additional log driver of the engine. The supervisor always gets the output.
    #[serde(default)]
    pub logging: Option<Logging>,
    pub limits: Limits,
}

impl ContainerSpec {
    /// Whether the container runs as root. Only valid once the image's default user has been filled in.
    pub(crate) fn runs_as_root(&self) -> bool {
        let user = self.user.as_deref().unwrap_or_default();
        matches!(user.split(':').next(), None | Some("" | "root" | "0"))
    }
}

/// A container's settings on a named network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// Names by which others on the network find it.
    pub aliases: Vec<String>,
    pub ipv4: Option<String>,
    pub ipv6: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Logging {
    /// The engine's name of the log driver: `json-file`, `syslog`, `fluentd`, …
    pub driver: String,
    pub options: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// Ask the registry even if the image exists locally.
    pub force: bool,
    pub timeout_ms: u64,
    pub auth: Option<Auth>,
    /// Retry without credentials if they are refused.
    pub auth_soft_fail: bool,
    /// Load the image from an archive of `docker save` instead of a registry.
    pub load: Option<PathBuf>,
    /// The image was already pulled for this start, so the registry need not be asked again.
    #[serde(default)]
    pub done: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Auth {
    pub username: String,
    pub password: String,
    pub email: String,
    pub server: String,
    /// Used instead of a password.
    #[serde(default)]
    pub identity_token: String,
    /// A bearer token that is sent to the registry as it is.
    #[serde(default)]
    pub registry_token: String,
}

impl std::fmt::Debug for Auth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Auth({}@{})", self.username, self.server)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Network {
    /// A namespace of its own with only a loopback interface.
    #[default]
    None,
    /// The node's network namespace.
    Host,
    /// The engine's default network, with published ports.
    Engine(Vec<Published>),
    /// A named network of the engine, with published ports.
    Named(String, Vec<Published>),
    /// An existing namespace, as a file on the node. Only Podman can join one directly.
    Namespace(PathBuf),
    /// An existing namespace, joined through a sandbox container.
    Sandbox(crate::SandboxSpec),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    pub address: String,
    pub host_port: u16,
    pub to: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dns {
    pub servers: Vec<String>,
    pub searches: Vec<String>,
    pub options: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub kind: MountKind,
    pub target: String,
    pub read_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountKind {
    /// A path on the node. `propagation` has the names of `mount(8)`.
    Bind {
        source: PathBuf,
        propagation: Option<String>,
    },
    /// A volume of the engine. Without a name, it is removed with the container.
    Volume {
        name: String,
        #[serde(default)]
        options: VolumeOptions,
    },
    Tmpfs {
        bytes: Option<u64>,
        mode: Option<u32>,
    },
}

/// A volume in the notation of the engine's `-v` option, which supports more options than a [`Mount`]
/// and creates a missing source directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedVolume {
    /// A path on the node, or the name of a volume.
    pub source: String,
    pub target: String,
    /// Comma-separated options of the engine.
    pub options: String,
    /// The named volume that older releases mounted instead of this path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<String>,
}

/// How to create the volume if it does not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOptions {
    /// Leave the volume empty instead of copying the image's content at the mount point.
    pub no_copy: bool,
    pub labels: BTreeMap<String, String>,
    pub driver: Option<String>,
    pub driver_options: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub host: String,
    pub container: String,
    /// Any of the letters `rwm`: read, write, create device files.
    pub permissions: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    pub name: String,
    pub soft: i64,
    pub hard: i64,
}

/// Resource limits; 0 and `None` mean no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub cpu_shares: u64,
    /// CPU time in microseconds per period. A hard limit, which applies even on an idle machine.
    pub cpu_quota_us: Option<u64>,
    pub cpu_period_us: Option<u64>,
    pub cpuset: Option<String>,
    pub memory_bytes: u64,
    /// Memory that is reserved for the container when the machine runs short; below `memory_bytes`.
    pub memory_reserved_bytes: Option<u64>,
    pub pids_max: u64,
}
