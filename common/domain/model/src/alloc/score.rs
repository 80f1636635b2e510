//! Why the scheduler chose a node. One record is stored for all allocations of a group that one plan places.

use crate::ids::NodeId;
use std::collections::BTreeMap;

/// How many scores a record keeps at most.
pub const SCORES_MAX: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct PlacementMetrics {
    pub nodes: NodeCounts,
    /// The best nodes when the first allocation was placed, and the nodes chosen later with their scores at that
    /// time. At most [`SCORES_MAX`].
    pub scores: Vec<NodeScore>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeScore {
    pub node_id: NodeId,
    pub parts: Vec<(ScorePart, ScoreValue)>,
}

/// A component of a node's score, which is their mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScorePart {
    BinPack,
    Spread,
    JobAntiAffinity,
    NodeAffinity,
    Devices,
    AllocationSpread,
    ReschedulePenalty,
    CpuPressure,
}

/// A score in ten-thousandths: compact, and equal on every server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScoreValue(pub i32);

/// How many nodes were considered for a placement, and why they were rejected.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct NodeCounts {
    pub evaluated: u32,
    /// Nodes that do not meet the constraints.
    pub filtered: u32,
    /// Nodes without enough free resources.
    pub exhausted: u32,
    /// Filtered nodes by node class, for nodes that have one.
    pub classes_filtered: BTreeMap<String, u32>,
    /// Filtered nodes by constraint, e.g. `${attr.kernel.name} = linux`.
    pub constraints_filtered: BTreeMap<String, u32>,
    pub classes_exhausted: BTreeMap<String, u32>,
    /// Exhausted nodes by resource: `cpu`, `memory`, `disk`, `network: port 80`.
    pub dimensions_exhausted: BTreeMap<String, u32>,
}

impl NodeScore {
    /// The node's total score.
    pub fn mean(&self) -> f64 {
        let sum: f64 = self.parts.iter().map(|(_, score)| score.as_f64()).sum();
        if self.parts.is_empty() { 0.0 } else { sum / self.parts.len() as f64 }
    }
}

impl ScorePart {
    pub const ALL: [ScorePart; 8] = [
        ScorePart::BinPack,
        ScorePart::Spread,
        ScorePart::JobAntiAffinity,
        ScorePart::NodeAffinity,
        ScorePart::Devices,
        ScorePart::AllocationSpread,
        ScorePart::ReschedulePenalty,
        ScorePart::CpuPressure,
    ];

    /// Nomad's name, if it has this component.
    pub fn as_str(self) -> &'static str {
        match self {
            ScorePart::BinPack => "binpack",
            ScorePart::Spread => "spread",
            ScorePart::JobAntiAffinity => "job-anti-affinity",
            ScorePart::NodeAffinity => "node-affinity",
            ScorePart::Devices => "devices",
            ScorePart::AllocationSpread => "allocation-spread",
            ScorePart::ReschedulePenalty => "node-reschedule-penalty",
            ScorePart::CpuPressure => "cpu-pressure",
        }
    }
}

impl ScoreValue {
    const ONE: f64 = 10_000.0;

    pub fn of(value: f64) -> Self {
        Self((value * Self::ONE).round() as i32)
    }

    pub fn as_f64(self) -> f64 {
        f64::from(self.0) / Self::ONE
    }
}
