//! Conversions of dynamic host volumes.

use crate::convert::{Result, ToModel, ToPb, enum_pairs, message, present, required, to_uuid, uuid};
use crate::pb;
use crate::pb::host_volume_change::Change;
use cluster_state::{DynamicVolume, HostVolumeChange, HostVolumeSpec, HostVolumeState};
use model::OfferedVolume;

message! {
    HostVolumeSpec = pb::HostVolumeSpec {
        name, plugin, node_pool, constraints, capacity_min, capacity_max, capacity, parameters, path, backup,
        moves with omit_default,
        access,
    }
}

message! {
    DynamicVolume = pb::DynamicVolume {
        id, namespace, node_id, spec, state, relocation with omit_default, created_at, modified_at, created_at_index,
        modified_at_index,
    }
}

message! {
    OfferedVolume = pb::OfferedVolume { id, path, namespace, plugin, generation, access }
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
