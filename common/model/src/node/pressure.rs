//! The resources that a node's machine is short of, as its agent measures them.

use std::collections::BTreeSet;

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
    /// Whether the node gets no new allocations. The leader decides this, because it depends on the other nodes.
    pub blocks_placements: bool,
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
