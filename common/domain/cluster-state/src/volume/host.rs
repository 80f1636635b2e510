//! Dynamic host volumes: directories of a node that are created or registered through the API.
//!
//! The catalog's record says who may mount a volume, and the node's agent reports whether it has it. The catalog
//! combines the two in the node's [`model::OfferedVolume`], so that placement only has to look at nodes.

use crate::volume::relocation::{MovePolicy, MoveStage, Relocation};
use model::node::dynamic_volume::MKDIR_PLUGIN;
use model::validation::{self, invalid};
use model::{
    Allocation, BackupPolicy, Constraint, HostVolumeId, Index, NodeId, Operator, TaskGroup, Timestamp, ValidationError,
    VolumeAccess, VolumeRequest,
};
use std::collections::{BTreeMap, BTreeSet};

/// Every volume is part of its node's description, which is replicated whenever it changes.
pub const PER_NODE_MAX: usize = 1024;
const SPEC_BYTES_MAX: usize = 64 << 10;

/// A volume as a user describes it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct HostVolumeSpec {
    /// The `source` of the jobs that mount it. Unique on its node, across namespaces.
    pub name: String,
    /// Empty for a directory that was registered instead of created.
    pub plugin: String,
    pub node_pool: String,
    /// These only choose the node, and are not checked again later.
    pub constraints: Vec<Constraint>,
    /// Bytes; 0 leaves it to the plugin.
    pub capacity_min: u64,
    pub capacity_max: u64,
    /// The actual size in bytes; 0 if it has none.
    pub capacity: u64,
    /// The access modes that jobs may request. Never empty.
    pub access: BTreeSet<VolumeAccess>,
    pub parameters: BTreeMap<String, String>,
    /// Empty until the node has created the volume.
    pub path: String,
    pub backup: Option<BackupPolicy>,
    pub moves: MovePolicy,
}

/// A request to create, register or update a volume.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct HostVolumeRequest {
    /// The volume to update.
    pub id: Option<HostVolumeId>,
    pub namespace: Option<String>,
    pub node_id: Option<NodeId>,
    pub spec: HostVolumeSpec,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DynamicVolume {
    pub id: HostVolumeId,
    pub namespace: String,
    pub node_id: NodeId,
    pub spec: HostVolumeSpec,
    /// This field and the following ones are assigned by the catalog.
    pub state: HostVolumeState,
    pub relocation: Relocation,
    pub created_at: Timestamp,
    pub modified_at: Timestamp,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostVolumeState {
    /// Its node has not reported it yet.
    Pending,
    Ready,
    /// Its node is down, or no longer has it.
    Unavailable,
    /// Some of the volume's data may be deleted already, so no allocation gets it any more.
    Deleting,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostVolumeChange {
    /// Adds a volume, which reserves its name on the node.
    Add(Box<DynamicVolume>),
    /// Replaces the specification of a volume.
    Update { id: HostVolumeId, spec: Box<HostVolumeSpec> },
    /// Keeps new allocations from claiming the volume. Refused if one does.
    BeginDelete { id: HostVolumeId },
    /// Refused if an allocation claims the volume.
    Remove { id: HostVolumeId },
}

impl HostVolumeSpec {
    /// Whether the node may be chosen without being named. A spot instance has to be asked for with a constraint.
    pub fn may_be_placed_on(&self, node: &model::Node) -> bool {
        let is_asked_for =
            |constraint: &Constraint| constraint.attribute.contains(model::node::volume_identity::LIFE_CYCLE);
        !node.is_spot() || self.constraints.iter().any(is_asked_for)
    }

    pub fn validate(&self) -> Result<(), ValidationError> {
        if let Err(reason) = validation::storage_name(&self.name) {
            return invalid(format!("name: {reason}"));
        }
        if !self.plugin.is_empty()
            && let Err(reason) = validation::storage_name(&self.plugin)
        {
            return invalid(format!("plugin_id: {reason}"));
        }
        if !self.path.is_empty() && (!self.path.starts_with('/') || self.path.contains('\0')) {
            return invalid(format!("host_path: expected an absolute path, got {:?}", self.path));
        }
        if self.access.is_empty() || !self.access.iter().all(|access| VolumeAccess::HOST.contains(access)) {
            return invalid("capability: expected at least one access mode that begins with `single-node-`");
        }
        if self.capacity_max > 0 && self.capacity_min > self.capacity_max {
            return invalid("capacity_min must not exceed capacity_max");
        }
        for Constraint { operator, .. } in &self.constraints {
            if matches!(operator, Operator::DistinctHosts | Operator::DistinctProperty) {
                return invalid(format!("constraint: `{}` does not apply to volumes; remove it", operator.as_str()));
            }
        }
        if self.bytes() > SPEC_BYTES_MAX {
            return invalid(format!("the volume specification exceeds the limit of {SPEC_BYTES_MAX} bytes"));
        }
        if self.moves.on_drain && !["", MKDIR_PLUGIN].contains(&self.plugin.as_str()) {
            return invalid("move: only volumes of the plugin `mkdir` can be moved");
        }
        self.moves.validate()?;
        self.backup.as_ref().map_or(Ok(()), BackupPolicy::validate)
    }

    fn bytes(&self) -> usize {
        let parameters = self.parameters.iter().map(|(key, value)| key.len() + value.len());
        let constraints = self.constraints.iter().map(|constraint| constraint.attribute.len() + constraint.value.len());
        parameters.chain(constraints).sum::<usize>() + self.path.len() + self.node_pool.len()
    }
}

impl DynamicVolume {
    /// A volume for [`HostVolumeChange::Add`].
    pub fn new(id: HostVolumeId, namespace: String, node_id: NodeId, spec: HostVolumeSpec) -> Self {
        Self {
            id,
            namespace,
            node_id,
            spec,
            state: HostVolumeState::Pending,
            relocation: Relocation::default(),
            created_at: Timestamp::NEVER,
            modified_at: Timestamp::NEVER,
            created_at_index: Index::default(),
            modified_at_index: Index::default(),
        }
    }

    /// Whether a move keeps new allocations from the volume.
    pub fn is_withheld(&self) -> bool {
        self.relocation.current.as_ref().is_some_and(|current| current.stage == MoveStage::Stopping)
    }

    /// The backup from which another node is recovering the volume.
    pub fn recovery(&self) -> Option<&crate::BackupRef> {
        self.relocation.current.as_ref()?.backup.as_ref()
    }

    /// The node that is getting a copy.
    pub fn incoming_node(&self) -> Option<NodeId> {
        self.relocation.current.as_ref().map(|current| current.to).filter(|to| *to != self.node_id)
    }

    /// The requests by which an allocation on the volume's node uses it.
    pub fn claims_of<'a>(&'a self, alloc: &'a Allocation) -> impl Iterator<Item = &'a VolumeRequest> {
        let group = alloc.task_group().filter(|_| alloc.is_live() && alloc.job_id().namespace() == self.namespace);
        let requests = group.into_iter().flat_map(TaskGroup::host_volumes);
        requests.filter(|request| request.source_of(alloc.slot) == self.spec.name)
    }
}

impl HostVolumeState {
    /// The state in Nomad's terms.
    pub fn as_str(self) -> &'static str {
        match self {
            HostVolumeState::Pending => "pending",
            HostVolumeState::Ready => "ready",
            HostVolumeState::Unavailable | HostVolumeState::Deleting => "unavailable",
        }
    }
}
