//! The plugins of the Container Storage Interface (CSI) that run on a node.

use std::collections::BTreeMap;

/// Where a node or volume is, in the plugin's own terms: `zone` = `z1`.
pub type Topology = BTreeMap<String, String>;

/// The state of a plugin on one node, as its tasks report it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CsiPlugin {
    /// The plugin's own name, such as `ebs.csi.aws.com`.
    pub provider: String,
    pub version: String,
    pub node: Option<CsiNode>,
    pub controller: Option<CsiController>,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CsiNode {
    pub healthy: bool,
    /// The plugin's id for the node.
    pub name: String,
    /// How many volumes the plugin can mount on the node; 0 is no limit.
    pub volumes_max: u64,
    pub topology: Topology,
    /// Whether the plugin has a controller. If so, it may be unable to mount anything without it.
    pub has_controller: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Hash)]
pub struct CsiController {
    pub healthy: bool,
    /// Whether volumes must be attached to a node by the controller before the node can mount them.
    pub attaches: bool,
    pub attaches_read_only: bool,
    pub creates: bool,
}

impl CsiPlugin {
    /// The properties in which nodes must agree so that the same volumes fit on them.
    pub(crate) fn class_key(&self) -> impl std::hash::Hash + PartialEq + use<'_> {
        let node = self.node.as_ref().map(|node| (node.healthy, node.volumes_max, &node.topology));
        (node, self.controller)
    }
}
