//! CSI volumes and plugins.

use super::reply;
use crate::{AllocationListStub, MountOptions, VolumeCapability, VolumeTopology};
use serde_json::Value;
use std::collections::BTreeMap;

reply! {
    /// `GET /v1/volume/csi/<id>`, and an element of `GET /v1/volumes`.
    CsiVolume {
        #[serde(rename = "ID")]
        id: String,
        name: String,
        namespace: String,
        #[serde(rename = "ExternalID")]
        external_id: String,
        #[serde(rename = "PluginID")]
        plugin_id: String,
        requested_capabilities: Vec<VolumeCapability>,
        mount_options: MountOptions,
        parameters: BTreeMap<String, String>,
        context: BTreeMap<String, String>,
        topologies: Vec<VolumeTopology>,
        capacity: u64,
        create_index: u64,
        modify_index: u64,
        provider: String,
        provider_version: String,
        controller_required: bool,
        controllers_healthy: usize,
        controllers_expected: usize,
        nodes_healthy: usize,
        nodes_expected: usize,
        schedulable: bool,
        /// The mode of the current claims, or empty if there are none.
        access_mode: String,
        attachment_mode: String,
        /// By allocation id. The values are null.
        read_allocs: BTreeMap<String, Value>,
        write_allocs: BTreeMap<String, Value>,
        /// Not in Nomad.
        attached: Vec<CsiAttachment>,
        /// Only when a single volume is read.
        #[serde(skip_serializing_if = "Option::is_none")]
        allocations: Option<Vec<AllocationListStub>>,
    }
}

reply! {
    CsiAttachment {
        #[serde(rename = "NodeID")]
        node_id: String,
        node_name: String,
        #[serde(rename = "ExternalNodeID")]
        external_node_id: String,
        /// Whether the volume is being detached.
        leaving: bool,
    }
}

reply! {
    /// `PUT /v1/volume/csi/<id>/create`.
    CsiVolumeCreateResponse {
        volumes: Vec<CsiVolume>,
    }
}

reply! {
    /// `GET /v1/plugin/csi/<id>`, and an element of `GET /v1/plugins`.
    CsiPlugin {
        #[serde(rename = "ID")]
        id: String,
        provider: String,
        version: String,
        controller_required: bool,
        controllers_healthy: usize,
        controllers_expected: usize,
        nodes_healthy: usize,
        nodes_expected: usize,
        /// By node id. Only when a single plugin is read.
        #[serde(skip_serializing_if = "Option::is_none")]
        nodes: Option<BTreeMap<String, CsiInfo>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        controllers: Option<BTreeMap<String, CsiInfo>>,
    }
}

reply! {
    /// A plugin on one node.
    CsiInfo {
        #[serde(rename = "PluginID")]
        plugin_id: String,
        node_name: String,
        healthy: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        node_info: Option<CsiNodeInfo>,
        #[serde(skip_serializing_if = "Option::is_none")]
        controller_info: Option<CsiControllerInfo>,
    }
}

reply! {
    CsiNodeInfo {
        #[serde(rename = "ID")]
        id: String,
        max_volumes: u64,
        accessible_topology: VolumeTopology,
    }
}

reply! {
    CsiControllerInfo {
        supports_attach_detach: bool,
        supports_create_delete: bool,
    }
}
