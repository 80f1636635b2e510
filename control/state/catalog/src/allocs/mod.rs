//! Allocations: their records, the plans that place and stop them, and the updates from their nodes.

mod disks;
mod lifecycle;
mod plans;
mod preparations;
mod slots;
mod triggers;
mod updates;

use crate::ApplyContext;
use crate::watch::modify_indexes::ModifyIndexes;
use cluster_state::scheduling::capacity::Usage;
use cluster_state::{Evaluation, Table};
use imbl::{OrdMap, OrdSet};
use model::{AllocId, AllocUpdate, Allocation, JobId, Node, NodeId};
use std::sync::Arc;

/// The live allocations, and the ended ones that are kept as history.
#[derive(Clone, Debug, Default)]
pub struct Allocs {
    by_id: OrdMap<AllocId, Arc<Allocation>>,
    // The fields below are derived from the allocations.
    by_job: OrdMap<JobId, OrdSet<AllocId>>,
    by_node: OrdMap<NodeId, Arc<NodeAllocs>>,
    /// The live allocations with services that want intentions enforced.
    guarded: OrdSet<AllocId>,
    /// The allocations whose restart waits for a permit.
    awaiting_restart: OrdSet<AllocId>,
    preparing: OrdSet<AllocId>,
}

/// The allocations of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeAllocs {
    /// Includes ended allocations.
    pub(crate) ids: OrdSet<AllocId>,
    /// Resources used by the live allocations.
    pub(crate) usage: Usage,
}

impl Allocs {
    pub fn get(&self, id: AllocId) -> Option<&Arc<Allocation>> {
        self.by_id.get(&id)
    }

    /// All allocations, live or ended, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.by_id.values()
    }

    pub fn of_job(&self, id: &JobId) -> impl Iterator<Item = &Arc<Allocation>> {
        self.by_job.get(id).into_iter().flatten().filter_map(|id| self.by_id.get(id))
    }

    pub fn of_node(&self, id: NodeId) -> impl Iterator<Item = &Arc<Allocation>> {
        let ids = self.by_node.get(&id).into_iter().flat_map(|on_node| &on_node.ids);
        ids.filter_map(|id| self.by_id.get(id))
    }

    /// The allocations whose restart waits for a permit.
    pub fn awaiting_restart(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.awaiting_restart.iter().filter_map(|id| self.by_id.get(id))
    }

    /// Whether none of the allocations that the evaluation placed is live.
    pub fn is_eval_deletable(&self, eval: &Evaluation) -> bool {
        !self.of_job(&eval.job_id).any(|alloc| alloc.eval_id == eval.id && alloc.is_live())
    }

    pub(crate) fn table(&self) -> &OrdMap<AllocId, Arc<Allocation>> {
        &self.by_id
    }

    /// The node's allocation ids and resource usage; `None` if it has no allocations.
    pub(crate) fn on_node(&self, id: NodeId) -> Option<&Arc<NodeAllocs>> {
        self.by_node.get(&id)
    }

    /// Whether any service wants intentions enforced.
    pub(crate) fn has_guarded(&self) -> bool {
        !self.guarded.is_empty()
    }

    fn live_of_job(&self, job_id: &JobId, id: AllocId) -> Option<Arc<Allocation>> {
        self.by_id.get(&id).filter(|alloc| alloc.job_id() == job_id && alloc.is_live()).cloned()
    }

    /// The allocation that the report is about, if it is live and runs on the reporting node.
    fn updatable(&self, node: &Node, update: &AllocUpdate) -> Option<Arc<Allocation>> {
        let alloc = self.by_id.get(&update.alloc_id)?;
        (alloc.node_id == node.id && alloc.is_live()).then(|| alloc.clone())
    }

    /// Indexes newly placed allocations of a job. Their nodes have not reported on them yet, so
    /// they have no service instances.
    fn index_placed(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes, job_id: &JobId, ids: Vec<AllocId>) {
        if !ids.is_empty() {
            self.by_job.entry(job_id.clone()).or_default().extend(ids);
            indexes.touch(Table::Allocs, at);
        }
    }
}

#[cfg(test)]
impl Allocs {
    /// The secondary indexes by job and by node, for tests of their consistency.
    pub(crate) fn secondary_indexes(
        &self,
    ) -> (impl Iterator<Item = &OrdSet<AllocId>>, &OrdMap<NodeId, Arc<NodeAllocs>>) {
        (self.by_job.values(), &self.by_node)
    }
}
