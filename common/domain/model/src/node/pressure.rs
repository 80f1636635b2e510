//! The resources that a node's machine is short of, as its agent measures them.

use crate::ids::AllocId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PressureKind {
    Disk,
    Inodes,
    Memory,
    Pids,
    /// Tasks have been waiting for a processor most of the time, for minutes.
    Cpu,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    pub kinds: BTreeSet<PressureKind>,
    /// Who uses most of each of those, once the agent has found out.
    pub users: BTreeMap<PressureKind, ResourceUser>,
    /// Whether the node gets no new allocations. The leader decides this, because it depends on the other nodes.
    pub blocks_placements: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResourceUser {
    Alloc(AllocId),
    /// The processes with this name that belong to no allocation.
    Process(String),
    /// Files outside of the allocations' directories.
    OtherFiles,
}

impl fmt::Display for ResourceUser {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Alloc(id) => write!(out, "allocation {}", id.short()),
            Self::Process(name) => write!(out, "process `{name}`"),
            Self::OtherFiles => out.write_str("files outside of the allocations' directories"),
        }
    }
}

impl PressureKind {
    pub const ALL: [Self; 5] = [Self::Disk, Self::Inodes, Self::Memory, Self::Pids, Self::Cpu];

    /// Whether new tasks would fail for lack of the resource. Without enough CPU they are only slow.
    pub fn is_exhaustion(self) -> bool {
        self != Self::Cpu
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Inodes => "inodes",
            Self::Memory => "memory",
            Self::Pids => "pids",
            Self::Cpu => "cpu",
        }
    }

    /// Completes "the node is low on …".
    pub fn resource(self) -> &'static str {
        match self {
            Self::Disk => "disk space",
            Self::Inodes => "inodes",
            Self::Memory => "memory",
            Self::Pids => "process IDs",
            Self::Cpu => "CPU time",
        }
    }
}

impl Pressure {
    pub fn has(&self, kind: PressureKind) -> bool {
        self.kinds.contains(&kind)
    }

    /// For example "low on disk space and inodes". `None` if nothing is exhausted.
    pub fn exhaustion(&self) -> Option<String> {
        let exhausted = self.kinds.iter().filter(|kind| kind.is_exhaustion());
        let resources: Vec<&str> = exhausted.map(|kind| kind.resource()).collect();
        (!resources.is_empty()).then(|| format!("low on {}", resources.join(" and ")))
    }
}
