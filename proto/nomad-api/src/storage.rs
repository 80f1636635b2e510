//! CSI controller calls that a server sends to the node that runs the plugin's controller, as JSON over the node's
//! tunnel.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

type Pairs = BTreeMap<String, String>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ControllerRequest {
    Attach { volume: String, node: String, usage: Usage, read_only: bool, secrets: Pairs, context: Pairs },
    Detach { volume: String, node: String, secrets: Pairs },
    Create(Box<VolumeCreateRequest>),
    Delete { volume: String, secrets: Pairs },
}

/// How a volume will be used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The access mode, as job files write it.
    pub access: String,
    pub fs_type: String,
    pub mount_flags: Vec<String>,
}

/// The parameters of CSI's `CreateVolume`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCreateRequest {
    pub name: String,
    /// Bytes; 0 leaves it to the plugin.
    pub capacity_min: u64,
    pub capacity_max: u64,
    pub usages: Vec<Usage>,
    pub parameters: Pairs,
    pub secrets: Pairs,
    pub required: Vec<Pairs>,
    pub preferred: Vec<Pairs>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ControllerResponse {
    Done,
    /// The publish context, which the node plugin needs.
    Attached(Pairs),
    Created(Created),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Created {
    pub volume: String,
    pub capacity_bytes: u64,
    pub context: Pairs,
    pub topologies: Vec<Pairs>,
}
