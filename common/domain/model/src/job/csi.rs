//! Nomad's `csi_plugin` block, which makes a task a plugin of the Container Storage Interface (CSI).

use std::time::Duration;

/// Makes a task a CSI plugin, and says where the task finds the directories that it shares with the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsiService {
    /// The plugin's id, the same on every node, by which volumes refer to it.
    pub plugin: String,
    pub role: CsiRole,
    /// The directory of the plugin's socket.
    pub mount_dir: String,
    /// The directory below which the plugin mounts volumes.
    pub stage_publish_base_dir: String,
    /// The task is restarted if its plugin does not answer for this long.
    pub health_timeout: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CsiRole {
    /// Mounts volumes on its own node.
    Node,
    /// Creates volumes and attaches them to nodes; may run on any node.
    Controller,
    Monolith,
}

impl CsiRole {
    pub const ALL: [CsiRole; 3] = [CsiRole::Node, CsiRole::Controller, CsiRole::Monolith];

    pub fn as_str(self) -> &'static str {
        match self {
            CsiRole::Node => "node",
            CsiRole::Controller => "controller",
            CsiRole::Monolith => "monolith",
        }
    }

    pub fn mounts(self) -> bool {
        self != CsiRole::Controller
    }

    pub fn controls(self) -> bool {
        self != CsiRole::Node
    }
}
