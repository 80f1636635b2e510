//! The mTLS mode that operators ask for, and the stage of it that nodes apply now.

use crate::ids::Index;
use crate::node::Node;

/// The attribute of nodes whose agent can send and take connections through tunnels.
pub const TUNNELS_ATTRIBUTE: &str = "mesh.mtls";

/// The port of a node's overlay address at which it takes tunnels.
pub const TUNNEL_LISTENER_PORT: u16 = 15008;

/// What nodes do about connections to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum MtlsStage {
    #[default]
    Off,
    /// Nodes have listeners and certificates, and take tunnels. Callers do not use them.
    Accepting,
    Permissive,
    Strict,
}

/// What an agent's heartbeats say about its part of the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MeshReport {
    /// The `Rollout::index` for which the node last had all its listeners and certificates, and redirected connections
    /// to those listeners.
    pub ready: Index,
    /// Why the node is not ready now, or which nodes it cannot reach; empty if all is well.
    pub problem: String,
    /// Whether it has yet to reach the listener of some other node that is up.
    pub has_unproven_paths: bool,
    /// Open connections from other nodes that are plain, although new ones would be encrypted.
    pub plain_connections: u64,
}

/// Whether connections to a service from other nodes use mutual TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum MtlsMode {
    #[default]
    Off,
    /// Callers encrypt where they can, and plain connections are accepted.
    Permissive,
    /// Callers always encrypt, and plain connections are refused.
    Strict,
}

impl MtlsStage {
    pub fn as_str(self) -> &'static str {
        match self {
            MtlsStage::Off => "off",
            MtlsStage::Accepting => "accepting",
            MtlsStage::Permissive => "permissive",
            MtlsStage::Strict => "strict",
        }
    }

    /// Whether callers use tunnels.
    pub fn encrypts(self) -> bool {
        self >= MtlsStage::Permissive
    }
}

impl From<MtlsMode> for MtlsStage {
    fn from(mode: MtlsMode) -> Self {
        match mode {
            MtlsMode::Off => MtlsStage::Off,
            MtlsMode::Permissive => MtlsStage::Permissive,
            MtlsMode::Strict => MtlsStage::Strict,
        }
    }
}

impl Node {
    pub fn supports_tunnels(&self) -> bool {
        self.attributes.contains_key(TUNNELS_ATTRIBUTE)
    }
}

impl MtlsMode {
    pub const ALL: [MtlsMode; 3] = [MtlsMode::Off, MtlsMode::Permissive, MtlsMode::Strict];

    pub fn as_str(self) -> &'static str {
        match self {
            MtlsMode::Off => "off",
            MtlsMode::Permissive => "permissive",
            MtlsMode::Strict => "strict",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.as_str() == text)
    }
}
