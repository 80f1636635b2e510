//! Conversions of placement metrics.

use crate::convert::{ConvertError, enum_pairs};
use crate::convert::{ConvertErrorKind, Result, ToModel, ToPb, all, enumeration, list, to_uuid, uuid};
use crate::pb;
use model::{NodeCounts, NodeScore, PlacementMetrics, ScorePart, ScoreValue};

impl ToPb<pb::PlacementMetrics> for PlacementMetrics {
    fn to_pb(&self) -> pb::PlacementMetrics {
        let nodes = self.nodes.clone();
        pb::PlacementMetrics {
            nodes_evaluated: nodes.evaluated,
            nodes_filtered: nodes.filtered,
            nodes_exhausted: nodes.exhausted,
            classes_filtered: nodes.classes_filtered,
            constraints_filtered: nodes.constraints_filtered,
            classes_exhausted: nodes.classes_exhausted,
            dimensions_exhausted: nodes.dimensions_exhausted,
            scores: all(&self.scores),
        }
    }
}

impl ToModel<PlacementMetrics> for pb::PlacementMetrics {
    fn to_model(self) -> Result<PlacementMetrics> {
        let nodes = NodeCounts {
            evaluated: self.nodes_evaluated,
            filtered: self.nodes_filtered,
            exhausted: self.nodes_exhausted,
            classes_filtered: self.classes_filtered,
            constraints_filtered: self.constraints_filtered,
            classes_exhausted: self.classes_exhausted,
            dimensions_exhausted: self.dimensions_exhausted,
        };
        Ok(PlacementMetrics { nodes, scores: list(self.scores, "scores")? })
    }
}

impl ToPb<pb::NodeScore> for NodeScore {
    fn to_pb(&self) -> pb::NodeScore {
        pb::NodeScore {
            node_id: to_uuid(self.node_id.0),
            parts: self.parts.iter().map(|(part, _)| part.to_pb().into()).collect(),
            values: self.parts.iter().map(|(_, value)| value.0).collect(),
        }
    }
}

impl ToModel<NodeScore> for pb::NodeScore {
    fn to_model(self) -> Result<NodeScore> {
        if self.parts.len() != self.values.len() {
            return Err(ConvertError::new("values", ConvertErrorKind::Length(self.values.len())));
        }
        let part = |(part, value)| Ok((enumeration::<pb::ScorePart, _>(part, "parts")?, ScoreValue(value)));
        let parts = self.parts.into_iter().zip(self.values).map(part).collect::<Result<_>>()?;
        Ok(NodeScore { node_id: uuid(&self.node_id, "node_id")?, parts })
    }
}

enum_pairs!(
    ScorePart,
    pb::ScorePart,
    BinPack,
    Spread,
    JobAntiAffinity,
    NodeAffinity,
    Devices,
    AllocationSpread,
    ReschedulePenalty,
    CpuPressure,
);
