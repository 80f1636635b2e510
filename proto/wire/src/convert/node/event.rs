//! Conversions of a node's events.

use crate::convert::scalar::time;
use crate::convert::{Result, ToModel, ToPb, enum_pairs, enumeration};
use crate::pb;
use model::{Index, NodeEvent, NodeEventKind};

impl ToPb<pb::NodeEvent> for NodeEvent {
    fn to_pb(&self) -> pb::NodeEvent {
        let resource = self.resource.map(|resource| resource.to_pb().into());
        pb::NodeEvent {
            kind: self.kind.to_pb().into(),
            resource,
            message: self.message.clone(),
            at: self.at.0,
            index: self.index.0,
        }
    }
}

impl ToModel<NodeEvent> for pb::NodeEvent {
    fn to_model(self) -> Result<NodeEvent> {
        let kind = enumeration::<pb::NodeEventKind, _>(self.kind, "kind")?;
        let resource = self.resource.map(super::pressure::kind).transpose()?;
        Ok(NodeEvent { kind, resource, message: self.message, at: time(self.at), index: Index(self.index) })
    }
}

enum_pairs!(
    NodeEventKind,
    pb::NodeEventKind,
    Registered,
    Reregistered,
    HeartbeatMissed,
    Eligible,
    Ineligible,
    DrainSet,
    DrainUpdated,
    DrainCanceled,
    DrainComplete,
    PressureBegan,
    PressureEnded,
    DaemonCrashed,
    Adopted,
    Repaired,
    BackupProblem
);
