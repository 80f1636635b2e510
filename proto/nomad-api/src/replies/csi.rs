//! CSI volumes and plugins.

use super::reply;
use crate::{AllocationListStub, MountOptions, VolumeCapability, VolumeTopologies, VolumeTopology};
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
        current_readers: usize,
        current_writers: usize,
        /// This field and the following ones are always empty: they are only part of requests, or are not supported.
        secrets: Option<BTreeMap<String, String>>,
        requested_capacity_min: u64,
        requested_capacity_max: u64,
        requested_topologies: Option<VolumeTopologies>,
        resource_exhausted: Option<String>,
        #[serde(rename = "CloneID")]
        clone_id: String,
        #[serde(rename = "SnapshotID")]
        snapshot_id: String,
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
        create_index: u64,
        modify_index: u64,
        /// The allocations that run the plugin. This field and the following ones only when a single plugin is read.
        #[serde(skip_serializing_if = "Option::is_none")]
        allocations: Option<Vec<AllocationListStub>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        node_jobs: Option<CsiJobs>,
        #[serde(skip_serializing_if = "Option::is_none")]
        controller_jobs: Option<CsiJobs>,
        /// By node id.
        #[serde(skip_serializing_if = "Option::is_none")]
        nodes: Option<BTreeMap<String, CsiInfo>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        controllers: Option<BTreeMap<String, CsiInfo>>,
    }
}

/// By namespace and job id.
pub type CsiJobs = BTreeMap<String, BTreeMap<String, CsiJob>>;

reply! {
    /// A job that runs a plugin.
    CsiJob {
        #[serde(rename = "ID")]
        id: String,
        namespace: String,
        /// How many of its allocations do.
        expected: usize,
    }
}

reply! {
    /// A plugin on one node.
    CsiInfo {
        #[serde(rename = "PluginID")]
        plugin_id: String,
        node_name: String,
        #[serde(rename = "AllocID")]
        alloc_id: String,
        healthy: bool,
        health_description: String,
        provider: String,
        provider_version: String,
        requires_controller_plugin: bool,
        requires_topologies: bool,
        update_time: Option<String>,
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
        /// Like the following ones always false, whatever the plugin can do: these calls are not supported.
        supports_condition: bool,
        supports_expand: bool,
        supports_stats: bool,
    }
}

reply! {
    CsiControllerInfo {
        supports_attach_detach: bool,
        supports_create_delete: bool,
        supports_read_only_attach: bool,
        /// Like the following ones always false, whatever the plugin can do: these calls are not supported.
        supports_clone: bool,
        supports_condition: bool,
        supports_create_delete_snapshot: bool,
        supports_expand: bool,
        supports_get: bool,
        supports_get_capacity: bool,
        supports_list_snapshots: bool,
        supports_list_volumes: bool,
        supports_list_volumes_attached_nodes: bool,
    }
}
