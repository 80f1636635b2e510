//! Garbage collection: which objects may be deleted, and after how long.

use model::{AllocId, DeploymentId, EvalId, JobId, NodeId};
use std::time::Duration;

/// How long terminated objects are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Evaluations, and terminated allocations that their slot no longer needs.
    pub eval: Duration,
    /// Evaluations and terminated allocations of batch jobs.
    pub batch_eval: Duration,
    /// Dead jobs, with everything that belongs to them.
    pub job: Duration,
    pub deployment: Duration,
    /// Nodes that are down and have no allocations.
    pub node: Duration,
}

/// Objects to delete. The catalog checks each one again and keeps those that `retention` protects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Garbage {
    pub retention: Retention,
    pub evals: Vec<EvalId>,
    pub allocs: Vec<AllocId>,
    pub deployments: Vec<DeploymentId>,
    pub jobs: Vec<JobId>,
    pub nodes: Vec<NodeId>,
}

impl Retention {
    /// Nomad's defaults.
    pub const DEFAULT: Retention = Retention {
        eval: Duration::from_secs(3600),
        batch_eval: Duration::from_secs(24 * 3600),
        job: Duration::from_secs(4 * 3600),
        deployment: Duration::from_secs(3600),
        node: Duration::from_secs(24 * 3600),
    };

    /// Everything terminated is deleted at once, as by `system gc`.
    pub const NONE: Retention = Retention {
        eval: Duration::ZERO,
        batch_eval: Duration::ZERO,
        job: Duration::ZERO,
        deployment: Duration::ZERO,
        node: Duration::ZERO,
    };
}

impl Garbage {
    pub fn none(retention: Retention) -> Self {
        Self {
            retention,
            evals: Vec::new(),
            allocs: Vec::new(),
            deployments: Vec::new(),
            jobs: Vec::new(),
            nodes: Vec::new(),
        }
    }

    pub fn len(&self) -> usize {
        self.evals.len() + self.allocs.len() + self.deployments.len() + self.jobs.len() + self.nodes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
