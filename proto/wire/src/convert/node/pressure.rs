//! Conversions of the resources that a node is short of.

use crate::convert::{Result, ToModel, ToPb, enum_pairs, enumeration, required, to_uuid, uuid};
use crate::pb;
use model::{NodeId, Pressure, PressureKind, ResourceUser};
use std::collections::{BTreeMap, BTreeSet};

/// The kernel allows 15 bytes, and 63 for its own threads.
const PROCESS_CHARS_MAX: usize = 64;

pub(crate) fn to_kinds(kinds: &BTreeSet<PressureKind>) -> Vec<i32> {
    kinds.iter().map(|kind| kind.to_pb().into()).collect()
}

pub(crate) fn kind(number: i32) -> Result<PressureKind> {
    enumeration::<pb::PressureKind, _>(number, "pressure")
}

pub(crate) fn to_users(users: &BTreeMap<PressureKind, ResourceUser>) -> Vec<pb::ResourceUser> {
    let to_user = |(resource, user): (&PressureKind, &ResourceUser)| {
        let (alloc_id, process) = match user {
            ResourceUser::Alloc(id) => (Some(to_uuid(id.0)), None),
            ResourceUser::Process(name) => (None, Some(name.clone())),
            ResourceUser::OtherFiles => (None, None),
        };
        pb::ResourceUser { resource: resource.to_pb().into(), alloc_id, process }
    };
    users.iter().map(to_user).collect()
}

pub(crate) fn user(user: pb::ResourceUser) -> Result<(PressureKind, ResourceUser)> {
    let who = match (user.alloc_id, user.process) {
        (Some(id), _) => ResourceUser::Alloc(uuid(&id, "alloc_id")?),
        (None, Some(name)) => ResourceUser::Process(name.chars().take(PROCESS_CHARS_MAX).collect()),
        (None, None) => ResourceUser::OtherFiles,
    };
    Ok((kind(user.resource)?, who))
}

impl ToPb<pb::Pressure> for Pressure {
    fn to_pb(&self) -> pb::Pressure {
        pb::Pressure {
            kinds: to_kinds(&self.kinds),
            users: to_users(&self.users),
            blocks_placements: self.blocks_placements,
        }
    }
}

impl ToModel<Pressure> for pb::Pressure {
    fn to_model(self) -> Result<Pressure> {
        let kinds = self.kinds.into_iter().map(kind).collect::<Result<_>>()?;
        let users = self.users.into_iter().map(user).collect::<Result<_>>()?;
        Ok(Pressure { kinds, users, blocks_placements: self.blocks_placements })
    }
}

impl ToPb<pb::NodePressure> for (NodeId, Pressure) {
    fn to_pb(&self) -> pb::NodePressure {
        pb::NodePressure { node_id: to_uuid(self.0.0), pressure: Some(self.1.to_pb()) }
    }
}

impl ToModel<(NodeId, Pressure)> for pb::NodePressure {
    fn to_model(self) -> Result<(NodeId, Pressure)> {
        Ok((uuid(&self.node_id, "node_id")?, required(self.pressure, "pressure")?))
    }
}

enum_pairs!(PressureKind, pb::PressureKind, Disk, Inodes, Memory, Pids, Cpu);
