//! How much of a node its agent provides. Agents without root or eBPF run in a reduced mode.

use crate::node::Node;
use crate::service::instance::InstanceNetwork;

/// The attribute of nodes in a reduced mode.
pub const MODE_ATTRIBUTE: &str = "meshctl.mode";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeMode {
    #[default]
    Full,
    /// Tasks run in the host's network. The node has no address block, tunnels or probes.
    NoDataPath,
    /// Like [`NodeMode::NoDataPath`], but the node only has services that programs register.
    NoTasks,
}

impl NodeMode {
    /// The value of [`MODE_ATTRIBUTE`].
    pub fn attribute(self) -> Option<&'static str> {
        match self {
            Self::Full => None,
            Self::NoDataPath => Some("no_data_path"),
            Self::NoTasks => Some("no_tasks"),
        }
    }
}

impl Node {
    pub fn mode(&self) -> NodeMode {
        let value = self.attributes.get(MODE_ATTRIBUTE).map(String::as_str);
        let mut reduced = [NodeMode::NoDataPath, NodeMode::NoTasks].into_iter();
        reduced.find(|mode| mode.attribute() == value).unwrap_or_default()
    }

    /// Whether the node is a client in Nomad's sense.
    pub fn runs_tasks(&self) -> bool {
        self.mode() != NodeMode::NoTasks
    }

    pub fn has_data_path(&self) -> bool {
        self.mode() == NodeMode::Full
    }

    /// How others reach an instance at the node's own address. Without address blocks, it is no tunnel endpoint.
    pub fn instance_network(&self) -> InstanceNetwork {
        if self.blocks.is_empty() && !self.has_data_path() { InstanceNetwork::External } else { InstanceNetwork::Host }
    }
}
