//! Scheduler settings for the whole cluster and for single node pools. Names and defaults are Nomad's where
//! it has them.

use model::{Index, JobKind};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchedulerSettings {
    pub algorithm: Algorithm,
    pub preemption: Preemption,
    /// Whether tasks may use more memory than they reserve, up to their `memory_max`.
    pub memory_oversubscription: bool,
    /// Refuse to register, dispatch or scale jobs.
    pub rejects_jobs: bool,
    /// Accept evaluations, but do not process them.
    pub is_paused: bool,
    pub rebalance: Rebalance,
    /// How many allocations a rebalance may move at once in the whole cluster.
    pub rebalance_at_once: u32,
    pub modified_at_index: Index,
}

/// Whether to fill nodes one after the other (bin packing) or to spread the load evenly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Algorithm {
    #[default]
    BinPack,
    Spread,
}

/// Which kinds of jobs may preempt allocations of lower priority. By default only system jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Preemption {
    pub service: bool,
    pub batch: bool,
    pub system: bool,
    pub sysbatch: bool,
}

/// What to do about allocations that would fit better on nodes that joined later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Rebalance {
    #[default]
    Off,
    /// The leader logs how many there are.
    Suggest,
    /// Move them, as far as disruption budgets allow.
    Automatic,
}

/// A named set of nodes that jobs can choose.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct NodePool {
    pub name: String,
    pub description: String,
    pub meta: BTreeMap<String, String>,
    /// Overrides the cluster's algorithm for jobs of this pool.
    pub algorithm: Option<Algorithm>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PoolChange {
    Set(NodePool),
    /// Refused while nodes or jobs use the pool.
    Delete {
        name: String,
    },
}

impl Default for SchedulerSettings {
    fn default() -> Self {
        Self {
            algorithm: Algorithm::default(),
            preemption: Preemption::default(),
            memory_oversubscription: true,
            rejects_jobs: false,
            is_paused: false,
            rebalance: Rebalance::default(),
            rebalance_at_once: 10,
            modified_at_index: Index(0),
        }
    }
}

impl Default for Preemption {
    fn default() -> Self {
        Self { service: false, batch: false, system: true, sysbatch: false }
    }
}

impl Preemption {
    pub fn is_allowed(self, kind: JobKind) -> bool {
        match kind {
            JobKind::Service => self.service,
            JobKind::Batch => self.batch,
            JobKind::System => self.system,
            JobKind::Sysbatch => self.sysbatch,
        }
    }
}

impl Algorithm {
    pub const ALL: [Algorithm; 2] = [Algorithm::BinPack, Algorithm::Spread];

    pub fn as_str(self) -> &'static str {
        match self {
            Algorithm::BinPack => "binpack",
            Algorithm::Spread => "spread",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|algorithm| algorithm.as_str() == text)
    }
}

impl Rebalance {
    pub const ALL: [Rebalance; 3] = [Rebalance::Off, Rebalance::Suggest, Rebalance::Automatic];

    pub fn as_str(self) -> &'static str {
        match self {
            Rebalance::Off => "off",
            Rebalance::Suggest => "suggest",
            Rebalance::Automatic => "automatic",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.as_str() == text)
    }
}

impl NodePool {
    /// The pool of jobs and nodes that name none.
    pub const DEFAULT: &str = "default";
    /// The pool that contains every node, whatever its own pool is.
    pub const ALL: &str = "all";

    /// Whether the pool always exists and cannot be changed.
    pub fn is_built_in(name: &str) -> bool {
        name == Self::DEFAULT || name == Self::ALL
    }

    /// A pool with default values, which exists because nodes name it.
    pub fn named(name: &str) -> Self {
        let description = match name {
            Self::DEFAULT => "The pool of nodes and jobs that name none",
            Self::ALL => "Every node, whatever its own pool",
            _ => "",
        };
        Self { name: name.to_owned(), description: description.to_owned(), ..Self::default() }
    }
}
