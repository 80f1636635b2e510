//! Conversions of CSI plugins and volumes.

use crate::convert::{Result, ToModel, ToPb, all, enum_pairs, enumeration, list, message, required, to_uuid, uuid};
use crate::pb;
use cluster_state::{Attachment, CsiVolume, VolumeChange};
use model::{CsiController, CsiNode, CsiPlugin, CsiRole, CsiService, Index, NodeId, Topology, VolumeAccess};
use ordered::CollectMap;

message! { CsiService = pb::CsiService { plugin, role, mount_dir, stage_publish_base_dir, health_timeout } }

message! { CsiPlugin = pb::CsiPlugin { provider, version, node, controller } }

message! { CsiNode = pb::CsiNode { healthy, name, volumes_max, topology, has_controller } }

message! { CsiController = pb::CsiController { healthy, attaches, attaches_read_only, creates } }

impl ToPb<pb::CsiVolume> for CsiVolume {
    fn to_pb(&self) -> pb::CsiVolume {
        let attached = |(node_id, attachment): (&NodeId, &Attachment)| pb::Attachment {
            node_id: to_uuid(node_id.0),
            node_name: attachment.node_name.clone(),
            leaving: attachment.detaching,
        };
        pb::CsiVolume {
            id: self.id.clone(),
            name: self.name.clone(),
            plugin: self.plugin.clone(),
            external_id: self.external_id.clone(),
            access: self.access.iter().map(|access| access.to_pb().into()).collect(),
            mount: Some(self.mount.to_pb()),
            secrets: self.secrets.clone(),
            parameters: self.parameters.clone(),
            context: self.context.clone(),
            topologies: all(&self.topologies),
            capacity_bytes: self.capacity_bytes,
            attached: self.attached.iter().map(attached).collect(),
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
        }
    }
}

impl ToModel<CsiVolume> for pb::CsiVolume {
    fn to_model(self) -> Result<CsiVolume> {
        let access = |number: &i32| enumeration::<pb::VolumeAccess, VolumeAccess>(*number, "access");
        let attached = |attachment: pb::Attachment| {
            let pb::Attachment { node_id, node_name, leaving } = attachment;
            Ok((uuid(&node_id, "attached.node_id")?, Attachment { node_name, detaching: leaving }))
        };
        Ok(CsiVolume {
            id: self.id,
            name: self.name,
            plugin: self.plugin,
            external_id: self.external_id,
            access: self.access.iter().map(access).collect::<Result<_>>()?,
            mount: required(self.mount, "mount")?,
            secrets: self.secrets,
            parameters: self.parameters,
            context: self.context,
            topologies: list(self.topologies, "topologies")?,
            capacity_bytes: self.capacity_bytes,
            attached: self.attached.into_iter().map(attached).try_collect_map()?,
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

impl ToPb<pb::Topology> for Topology {
    fn to_pb(&self) -> pb::Topology {
        pb::Topology { segments: self.clone() }
    }
}

impl ToModel<Topology> for pb::Topology {
    fn to_model(self) -> Result<Topology> {
        Ok(self.segments)
    }
}

impl ToPb<pb::change_volume::Change> for VolumeChange {
    fn to_pb(&self) -> pb::change_volume::Change {
        use pb::change_volume::Change;
        let on = |id: &str, node_id: &NodeId| pb::VolumeOnNode { id: id.to_owned(), node_id: to_uuid(node_id.0) };
        match self {
            VolumeChange::Register(volume) => Change::Register(volume.to_pb()),
            VolumeChange::Deregister { id, force } => {
                Change::Deregister(pb::DeregisterVolume { id: id.clone(), force: *force })
            }
            VolumeChange::Attach { id, node_id, node_name } => Change::Attach(pb::AttachVolume {
                id: id.clone(),
                node_id: to_uuid(node_id.0),
                node_name: node_name.clone(),
            }),
            VolumeChange::BeginDetach { id, node_id } => Change::Leave(on(id, node_id)),
            VolumeChange::Detached { id, node_id } => Change::Detached(on(id, node_id)),
        }
    }
}

impl ToModel<VolumeChange> for pb::change_volume::Change {
    fn to_model(self) -> Result<VolumeChange> {
        use pb::change_volume::Change;
        Ok(match self {
            Change::Register(volume) => VolumeChange::Register(Box::new(volume.to_model()?)),
            Change::Deregister(pb::DeregisterVolume { id, force }) => VolumeChange::Deregister { id, force },
            Change::Attach(pb::AttachVolume { id, node_id, node_name }) => {
                VolumeChange::Attach { id, node_id: uuid(&node_id, "node_id")?, node_name }
            }
            Change::Leave(pb::VolumeOnNode { id, node_id }) => {
                VolumeChange::BeginDetach { id, node_id: uuid(&node_id, "node_id")? }
            }
            Change::Detached(pb::VolumeOnNode { id, node_id }) => {
                VolumeChange::Detached { id, node_id: uuid(&node_id, "node_id")? }
            }
        })
    }
}

enum_pairs!(CsiRole, pb::CsiRole, Node, Controller, Monolith);
