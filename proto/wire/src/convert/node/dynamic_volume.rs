//! Conversions of dynamic host volumes.

use crate::convert::{
    Result, ToModel, ToPb, all, enum_pairs, enumeration, list, optional, present, required, to_uuid, uuid,
};
use crate::pb;
use crate::pb::host_volume_change::Change;
use cluster_state::{DynamicVolume, HostVolumeChange, HostVolumeSpec, HostVolumeState, MovePolicy, Relocation};
use model::{Index, OfferedVolume, Timestamp, VolumeAccess};
use std::collections::BTreeSet;

impl ToPb<pb::HostVolumeSpec> for HostVolumeSpec {
    fn to_pb(&self) -> pb::HostVolumeSpec {
        pb::HostVolumeSpec {
            name: self.name.clone(),
            plugin: self.plugin.clone(),
            node_pool: self.node_pool.clone(),
            constraints: all(&self.constraints),
            capacity_min: self.capacity_min,
            capacity_max: self.capacity_max,
            capacity: self.capacity,
            access: to_modes(&self.access),
            parameters: self.parameters.clone(),
            path: self.path.clone(),
            backup: self.backup.as_ref().map(ToPb::to_pb),
            moves: (self.moves != MovePolicy::default()).then(|| self.moves.to_pb()),
        }
    }
}

impl ToModel<HostVolumeSpec> for pb::HostVolumeSpec {
    fn to_model(self) -> Result<HostVolumeSpec> {
        Ok(HostVolumeSpec {
            name: self.name,
            plugin: self.plugin,
            node_pool: self.node_pool,
            constraints: list(self.constraints, "constraints")?,
            capacity_min: self.capacity_min,
            capacity_max: self.capacity_max,
            capacity: self.capacity,
            access: modes(self.access)?,
            parameters: self.parameters,
            path: self.path,
            backup: optional(self.backup, "backup")?,
            moves: optional(self.moves, "moves")?.unwrap_or_default(),
        })
    }
}

impl ToPb<pb::DynamicVolume> for DynamicVolume {
    fn to_pb(&self) -> pb::DynamicVolume {
        pb::DynamicVolume {
            id: to_uuid(self.id.0),
            namespace: self.namespace.clone(),
            node_id: to_uuid(self.node_id.0),
            spec: Some(self.spec.to_pb()),
            state: self.state.to_pb().into(),
            relocation: (self.relocation != Relocation::default()).then(|| self.relocation.to_pb()),
            created_at: self.created_at.0,
            modified_at: self.modified_at.0,
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
        }
    }
}

impl ToModel<DynamicVolume> for pb::DynamicVolume {
    fn to_model(self) -> Result<DynamicVolume> {
        Ok(DynamicVolume {
            id: uuid(&self.id, "id")?,
            namespace: self.namespace,
            node_id: uuid(&self.node_id, "node_id")?,
            spec: required(self.spec, "spec")?,
            state: enumeration::<pb::HostVolumeState, _>(self.state, "state")?,
            relocation: optional(self.relocation, "relocation")?.unwrap_or_default(),
            created_at: Timestamp(self.created_at),
            modified_at: Timestamp(self.modified_at),
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

impl ToPb<pb::OfferedVolume> for OfferedVolume {
    fn to_pb(&self) -> pb::OfferedVolume {
        pb::OfferedVolume {
            id: to_uuid(self.id.0),
            path: self.path.clone(),
            namespace: self.namespace.clone(),
            access: to_modes(&self.access),
            plugin: self.plugin.clone(),
            generation: self.generation,
        }
    }
}

impl ToModel<OfferedVolume> for pb::OfferedVolume {
    fn to_model(self) -> Result<OfferedVolume> {
        let id = uuid(&self.id, "id")?;
        Ok(OfferedVolume {
            id,
            path: self.path,
            namespace: self.namespace,
            access: modes(self.access)?,
            plugin: self.plugin,
            generation: self.generation,
        })
    }
}

impl ToPb<pb::HostVolumeChange> for HostVolumeChange {
    fn to_pb(&self) -> pb::HostVolumeChange {
        let change = match self {
            HostVolumeChange::Add(volume) => Change::Add(volume.to_pb()),
            HostVolumeChange::Update { id, spec } => {
                Change::Update(pb::UpdateHostVolume { id: to_uuid(id.0), spec: Some(spec.to_pb()) })
            }
            HostVolumeChange::BeginDelete { id } => Change::BeginDelete(to_uuid(id.0)),
            HostVolumeChange::Remove { id } => Change::Remove(to_uuid(id.0)),
        };
        pb::HostVolumeChange { change: Some(change) }
    }
}

impl ToModel<HostVolumeChange> for pb::HostVolumeChange {
    fn to_model(self) -> Result<HostVolumeChange> {
        Ok(match present(self.change, "change")? {
            Change::Add(volume) => HostVolumeChange::Add(Box::new(required(Some(volume), "add")?)),
            Change::Update(update) => HostVolumeChange::Update {
                id: uuid(&update.id, "update.id")?,
                spec: Box::new(required(update.spec, "update.spec")?),
            },
            Change::BeginDelete(id) => HostVolumeChange::BeginDelete { id: uuid(&id, "begin_delete")? },
            Change::Remove(id) => HostVolumeChange::Remove { id: uuid(&id, "remove")? },
        })
    }
}

enum_pairs!(HostVolumeState, pb::HostVolumeState, Pending, Ready, Unavailable, Deleting);

fn to_modes(modes: &BTreeSet<VolumeAccess>) -> Vec<i32> {
    modes.iter().map(|access| access.to_pb().into()).collect()
}

fn modes(numbers: Vec<i32>) -> Result<BTreeSet<VolumeAccess>> {
    numbers.into_iter().map(|number| enumeration::<pb::VolumeAccess, _>(number, "access")).collect()
}
