//! The part of a task's description that only containers of the built-in runtime have.

use docker_client::{Published, Pull};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

/// Directory below a task's control directory for what the container writes outside of mounts. Like an engine's
/// container, it is discarded when the task ends.
pub const SCRATCH_DIR: &str = "container";

/// A root file system that is made of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRoot {
    pub name: String,
    /// The namespace of the task's job, which decides about access to images.
    pub namespace: String,
    pub pull: Pull,
    /// Replace those of the image, unless empty.
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// `None` until the image has been fetched.
    pub fetched: Option<FetchedImage>,
    pub mounts: Vec<ImageMount>,
    pub devices: Vec<DeviceFile>,
    pub is_read_only: bool,
    /// Whether `task-init` stays as pid 1. Otherwise the program is pid 1, which some images require.
    pub has_init: bool,
    pub shm_bytes: Option<u64>,
    pub sysctls: BTreeMap<String, String>,
    pub network: NetworkKind,
    /// Gets the output in addition to the task's log files.
    pub log_forward: Option<LogForward>,
    #[serde(default)]
    pub privileges: Privileges,
    #[serde(default)]
    pub of_node: NodeNamespaces,
    /// Names or numbers of groups that the process has besides its user's.
    #[serde(default)]
    pub added_groups: Vec<String>,
    /// Standard input stays open, instead of being `/dev/null`.
    #[serde(default)]
    pub is_interactive: bool,
    /// The standard streams are a terminal, whose output goes to the log of standard output.
    #[serde(default)]
    pub has_terminal: bool,
    /// An empty file by which programs recognize the driver's engine.
    #[serde(default)]
    pub marker_file: Option<PathBuf>,
    /// Host volumes, each with the directory of the task whose files it gets.
    #[serde(default)]
    pub seeded_volumes: Vec<(PathBuf, PathBuf)>,
    /// The program does not start by itself. A client runs it, connected to its own terminal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_held: bool,
}

/// The default is the most confined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Privileges {
    /// All capabilities and devices, and `/proc` and `/sys` in full.
    pub is_privileged: bool,
    /// Set-user-id bits and file capabilities take effect.
    pub may_gain: bool,
    pub has_no_seccomp_filter: bool,
}

/// The namespaces that a container shares with the node, besides the network's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeNamespaces {
    pub pid: bool,
    pub ipc: bool,
    pub uts: bool,
    pub user: bool,
}

impl ImageRoot {
    /// Whether its capabilities have to work on something outside, which they would not in a user namespace.
    pub(crate) fn acts_on_node(&self) -> bool {
        self.privileges.is_privileged || self.of_node != NodeNamespaces::default()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchedImage {
    /// Its directory in the store, which the supervisor holds so that the image is not removed.
    pub dir: PathBuf,
    /// Lowest first.
    pub layers: Vec<PathBuf>,
    pub stop_signal: Option<String>,
    /// The image's `HEALTHCHECK`, beginning with `CMD`, `CMD-SHELL` or `NONE`.
    #[serde(default)]
    pub health_test: Vec<String>,
    #[serde(default)]
    pub exposes_port: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkKind {
    /// The namespace in the task's `netns`, or the node's.
    #[default]
    Shared,
    /// A namespace with only a loopback interface.
    None,
    /// Release 0.5.0 has started the task in a namespace behind NAT.
    #[serde(rename = "Own")]
    BehindNat(Vec<Published>),
}

/// The namespace that the agent has created for a container in the default network mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerNetwork {
    pub netns: PathBuf,
    pub address: IpAddr,
    /// The node's address there, which is also the name server.
    pub gateway: IpAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageMount {
    pub source: MountSource,
    pub target: PathBuf,
    pub read_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountSource {
    /// A path of the node. `propagation` has the names of `mount(8)`; empty for private.
    Bind { path: PathBuf, creates_missing: bool, propagation: String },
    /// A directory that the runtime manages. If it is empty, it gets what the image has at the target.
    /// Without a path it is discarded with the container.
    Volume { path: Option<PathBuf>, copies_image: bool },
    Tmpfs {
        bytes: Option<u64>,
        mode: Option<u32>,
        /// As under Podman: it begins with what the image has at the target, and programs in it can run.
        #[serde(default)]
        copies_image: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceFile {
    pub source: PathBuf,
    pub target: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogForward {
    /// With the fields of every entry.
    Journald(BTreeMap<String, String>),
    /// To `/dev/log`, unless there is a receiver.
    Syslog { tag: String, facility: u8, receiver: Option<SyslogReceiver> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyslogReceiver {
    pub host: String,
    pub port: u16,
    pub is_tcp: bool,
}
