//! Conversions of a node's events.

use crate::convert::scalar::time;
use crate::convert::{Result, ToModel, ToPb, enum_pairs, enumeration};
use crate::pb;
use model::{Index, NodeEvent, NodeEventKind};

impl ToPb<pb::NodeEvent> for NodeEvent {
    fn to_pb(&self) -> pb::NodeEvent {
        pb::NodeEvent { kind: self.kind.to_pb().into(), at: self.at.0, index: self.index.0 }
    }
}

impl ToModel<NodeEvent> for pb::NodeEvent {
    fn to_model(self) -> Result<NodeEvent> {
        let kind = enumeration::<pb::NodeEventKind, _>(self.kind, "kind")?;
        Ok(NodeEvent { kind, at: time(self.at), index: Index(self.index) })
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
    DrainComplete
);
