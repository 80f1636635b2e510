//! Conversions of the resources that a node is short of.

use crate::convert::{Result, ToModel, ToPb, enum_pairs, enumeration, required, to_uuid, uuid};
use crate::pb;
use model::{NodeId, Pressure, PressureKind};
use std::collections::BTreeSet;

pub(crate) fn to_kinds(kinds: &BTreeSet<PressureKind>) -> Vec<i32> {
    kinds.iter().map(|kind| kind.to_pb().into()).collect()
}

pub(crate) fn kind(number: i32) -> Result<PressureKind> {
    enumeration::<pb::PressureKind, _>(number, "pressure")
}

impl ToPb<pb::Pressure> for Pressure {
    fn to_pb(&self) -> pb::Pressure {
        pb::Pressure { kinds: to_kinds(&self.kinds), blocks_placements: self.blocks_placements }
    }
}

impl ToModel<Pressure> for pb::Pressure {
    fn to_model(self) -> Result<Pressure> {
        let kinds = self.kinds.into_iter().map(kind).collect::<Result<_>>()?;
        Ok(Pressure { kinds, blocks_placements: self.blocks_placements })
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
