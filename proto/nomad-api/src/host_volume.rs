//! Dynamic host volumes in the JSON form of Nomad's API, and the calls by which servers have nodes create them.

use crate::allocation::AllocationListStub;
use crate::job::{Constraint, UnknownFields};
use crate::reader::Reader;
use crate::volume::{VolumeCapability, VolumeValidationError};
use crate::volume_data::{VolumeBackupPolicy, VolumeMovePolicy};
use cluster_state::{DynamicVolume, HostVolumeRequest, HostVolumeSpec};
use model::{VolumeAccess, VolumeKind};
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

nomad_struct!(HostVolume {
    namespace: String,
    #[serde(rename = "ID")]
    id: String,
    name: String,
    #[serde(rename = "PluginID")]
    plugin_id: String,
    node_pool: String,
    #[serde(rename = "NodeID")]
    node_id: String,
    constraints: Vec<Constraint>,
    requested_capacity_min_bytes: i64,
    requested_capacity_max_bytes: i64,
    capacity_bytes: i64,
    requested_capabilities: Vec<VolumeCapability>,
    parameters: BTreeMap<String, String>,
    host_path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: VolumeBackupPolicy,
    #[serde(rename = "Move", skip_serializing_if = "Option::is_none")]
    moves: VolumeMovePolicy,
    /// This field and the following ones are only in responses.
    state: String,
    create_index: u64,
    create_time: u64,
    modify_index: u64,
    modify_time: u64,
    allocations: Vec<AllocationListStub>,
});

nomad_struct!(
    /// The body of the requests to create and to register a volume, and of their responses.
    HostVolumeMessage { volume: HostVolume, warnings: String }
);

api_struct! {
    HostVolumeStub {
        namespace: String,
        #[serde(rename = "ID")]
        id: String,
        name: String,
        #[serde(rename = "PluginID")]
        plugin_id: String,
        node_pool: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        capacity_bytes: u64,
        state: String,
        create_index: u64,
        create_time: u64,
        modify_index: u64,
        modify_time: u64,
    }
}

api_struct! {
    /// What a node needs to create, register or delete a volume. Nodes also store it.
    NodeVolume {
        namespace: String,
        name: String,
        /// Empty: `path` exists already.
        plugin: String,
        capacity_min: u64,
        capacity_max: u64,
        parameters: BTreeMap<String, String>,
        /// The access modes. The node only reports them back.
        access: Vec<String>,
        backup: Option<VolumeBackupPolicy>,
        moves: Option<VolumeMovePolicy>,
        /// The node only records this field and the next in backups.
        node_pool: String,
        constraints: Vec<Constraint>,
        /// This field and the following ones are filled in by the node.
        path: String,
        capacity: u64,
        generation: u64,
    }
}

impl TryFrom<HostVolume> for HostVolumeRequest {
    type Error = VolumeValidationError;

    fn try_from(volume: HostVolume) -> Result<Self, VolumeValidationError> {
        let mut reader = Reader::default();
        let request = reader.host_volume(volume);
        if reader.problems.is_empty() { Ok(request) } else { Err(VolumeValidationError { problems: reader.problems }) }
    }
}

impl Reader {
    fn host_volume(&mut self, volume: HostVolume) -> HostVolumeRequest {
        let mut bytes = |value, field| self.number(value, 0, 0, i64::MAX, &format!("Volume.{field}"));
        let spec = HostVolumeSpec {
            capacity_min: bytes(volume.requested_capacity_min_bytes, "RequestedCapacityMinBytes"),
            capacity_max: bytes(volume.requested_capacity_max_bytes, "RequestedCapacityMaxBytes"),
            capacity: bytes(volume.capacity_bytes, "CapacityBytes"),
            name: self.text(volume.name, "Volume.Name"),
            plugin: volume.plugin_id.unwrap_or_default(),
            node_pool: volume.node_pool.unwrap_or_default(),
            constraints: self.constraints(volume.constraints, "Volume.Constraints"),
            access: self.host_capabilities(volume.requested_capabilities.unwrap_or_default()),
            parameters: volume.parameters.unwrap_or_default(),
            path: volume.host_path.unwrap_or_default(),
            backup: volume.backup.as_ref().map(VolumeBackupPolicy::to_model),
            moves: volume.moves.as_ref().map(VolumeMovePolicy::to_model).unwrap_or_default(),
        };
        if let Some(problem) = volume.backup.as_ref().and_then(VolumeBackupPolicy::schedule_problem) {
            self.invalid("Volume", problem);
        }
        if self.problems.is_empty() {
            self.rule("Volume", spec.validate());
        }
        HostVolumeRequest {
            id: self.full_id(volume.id, "Volume.ID"),
            namespace: volume.namespace.filter(|name| !name.is_empty()),
            node_id: self.full_id(volume.node_id, "Volume.NodeID"),
            spec,
        }
    }

    fn host_capabilities(&mut self, capabilities: Vec<VolumeCapability>) -> BTreeSet<VolumeAccess> {
        if capabilities.is_empty() {
            return [VolumeAccess::default()].into();
        }
        self.capabilities(VolumeKind::Host, capabilities)
    }

    fn full_id<T: FromStr>(&mut self, text: Option<String>, path: &str) -> Option<T> {
        let text = text.filter(|text| !text.is_empty())?;
        let id = text.parse().ok();
        if id.is_none() {
            self.invalid(path, format!("invalid ID {text:?}: expected a full UUID"));
        }
        id
    }
}

impl From<&HostVolumeRequest> for HostVolume {
    fn from(HostVolumeRequest { id, namespace, node_id, spec }: &HostVolumeRequest) -> Self {
        let bytes = |bytes: u64| Some(i64::try_from(bytes).unwrap_or(i64::MAX));
        Self {
            namespace: namespace.clone(),
            id: id.map(|id| id.to_string()),
            name: Some(spec.name.clone()),
            plugin_id: Some(spec.plugin.clone()),
            node_pool: Some(spec.node_pool.clone()),
            node_id: node_id.map(|id| id.to_string()),
            constraints: (!spec.constraints.is_empty()).then(|| spec.constraints.iter().map(Into::into).collect()),
            requested_capacity_min_bytes: bytes(spec.capacity_min),
            requested_capacity_max_bytes: bytes(spec.capacity_max),
            capacity_bytes: bytes(spec.capacity),
            requested_capabilities: Some(spec.access.iter().copied().map(VolumeCapability::of).collect()),
            parameters: (!spec.parameters.is_empty()).then(|| spec.parameters.clone()),
            host_path: Some(spec.path.clone()),
            backup: spec.backup.as_ref().map(Into::into),
            moves: VolumeMovePolicy::of(spec.moves),
            ..Self::default()
        }
    }
}

impl From<&DynamicVolume> for HostVolume {
    fn from(volume: &DynamicVolume) -> Self {
        let request = HostVolumeRequest {
            id: Some(volume.id),
            namespace: Some(volume.namespace.clone()),
            node_id: Some(volume.node_id),
            spec: volume.spec.clone(),
        };
        Self {
            state: Some(volume.state.as_str().to_owned()),
            create_index: Some(volume.created_at_index.0),
            create_time: Some(volume.created_at.0),
            modify_index: Some(volume.modified_at_index.0),
            modify_time: Some(volume.modified_at.0),
            ..Self::from(&request)
        }
    }
}

impl From<HostVolume> for HostVolumeMessage {
    fn from(volume: HostVolume) -> Self {
        Self { volume: Some(volume), warnings: Some(String::new()), others: UnknownFields::new() }
    }
}

impl From<&DynamicVolume> for HostVolumeStub {
    fn from(volume: &DynamicVolume) -> Self {
        Self {
            namespace: volume.namespace.clone(),
            id: volume.id.to_string(),
            name: volume.spec.name.clone(),
            plugin_id: volume.spec.plugin.clone(),
            node_pool: volume.spec.node_pool.clone(),
            node_id: volume.node_id.to_string(),
            capacity_bytes: volume.spec.capacity,
            state: volume.state.as_str().to_owned(),
            create_index: volume.created_at_index.0,
            create_time: volume.created_at.0,
            modify_index: volume.modified_at_index.0,
            modify_time: volume.modified_at.0,
        }
    }
}

impl From<&DynamicVolume> for NodeVolume {
    fn from(DynamicVolume { namespace, spec, relocation, .. }: &DynamicVolume) -> Self {
        Self {
            namespace: namespace.clone(),
            name: spec.name.clone(),
            plugin: spec.plugin.clone(),
            capacity_min: spec.capacity_min,
            capacity_max: spec.capacity_max,
            parameters: spec.parameters.clone(),
            access: spec.access.iter().map(|mode| mode.as_str().to_owned()).collect(),
            path: spec.path.clone(),
            capacity: spec.capacity,
            backup: spec.backup.as_ref().map(Into::into),
            moves: VolumeMovePolicy::of(spec.moves),
            generation: relocation.generation,
            node_pool: spec.node_pool.clone(),
            constraints: spec.constraints.iter().map(Into::into).collect(),
        }
    }
}

impl NodeVolume {
    /// The specification of another volume like this one.
    pub fn to_spec(&self) -> HostVolumeSpec {
        let mut access: BTreeSet<_> =
            self.access.iter().filter_map(|mode| VolumeKind::Host.parse_access(mode)).collect();
        if access.is_empty() {
            access.insert(VolumeAccess::default());
        }
        HostVolumeSpec {
            name: self.name.clone(),
            plugin: self.plugin.clone(),
            capacity_min: self.capacity_min,
            capacity_max: self.capacity_max,
            access,
            parameters: self.parameters.clone(),
            backup: self.backup.as_ref().map(VolumeBackupPolicy::to_model),
            moves: self.moves.as_ref().map(VolumeMovePolicy::to_model).unwrap_or_default(),
            node_pool: self.node_pool.clone(),
            constraints: Reader::default().constraints(Some(self.constraints.clone()), "Constraints"),
            ..HostVolumeSpec::default()
        }
    }
}
