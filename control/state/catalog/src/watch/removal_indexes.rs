//! Tracks when records of a job or a node were last removed. Clients that wait for these records compare indices, and
//! the records that are left do not show a removal.
//!
//! These indexes are not part of the image. Each server tracks them from the state that it started with.

use crate::{ApplyContext, Catalog, Jobs, Nodes};
use cluster_state::Table;
use imbl::OrdMap;
use model::{AllocId, Allocation, Index, JobId, NodeId};
use std::sync::Arc;

/// The indexes of removals, for blocking queries on the records of one job or node.
#[derive(Clone, Debug, Default)]
pub struct RemovalIndexes {
    /// This and `by_node` have entries only for jobs and nodes that exist.
    by_job: OrdMap<JobId, Index>,
    by_node: OrdMap<NodeId, Index>,
    /// The last removal of any job.
    any_job: Index,
    /// Removals up to this index are not known.
    since: Index,
    /// The index of the last command that has removed an allocation.
    ended_at: Index,
    /// The allocations that this command has both ended and removed.
    ended: OrdMap<AllocId, Arc<Allocation>>,
}

impl RemovalIndexes {
    pub(crate) fn since(index: Index) -> Self {
        Self { since: index, ..Self::default() }
    }

    /// The index at which an allocation, evaluation, deployment or child of the job was last removed, or a later one if
    /// that is not known.
    pub fn of_job(&self, id: &JobId) -> Index {
        self.by_job.get(id).copied().unwrap_or(self.since)
    }

    /// The index at which an allocation of the node was last removed, or a later one if that is not known.
    pub fn of_node(&self, id: NodeId) -> Index {
        self.by_node.get(&id).copied().unwrap_or(self.since)
    }

    pub(crate) fn record_alloc_removal(&mut self, at: ApplyContext, alloc: Arc<Allocation>) {
        if self.ended_at != at.index {
            self.ended_at = at.index;
            self.ended = OrdMap::new();
        }
        if alloc.modified_at_index == at.index {
            self.ended.insert(alloc.id, alloc);
        }
    }

    pub(crate) fn record_removal_from_job(&mut self, at: ApplyContext, jobs: &Jobs, id: &JobId) {
        if jobs.contains(id) {
            self.by_job.insert(id.clone(), at.index);
        }
    }

    pub(crate) fn record_removal_from_node(&mut self, at: ApplyContext, nodes: &Nodes, id: NodeId) {
        if nodes.contains(id) {
            self.by_node.insert(id, at.index);
        }
    }

    pub(crate) fn record_job_removal(&mut self, at: ApplyContext, id: &JobId) {
        self.by_job.remove(id);
        self.any_job = at.index;
    }

    pub(crate) fn forget_node(&mut self, id: NodeId) {
        self.by_node.remove(&id);
    }
}

impl Catalog {
    /// An index at or after the last removal of any job, for queries on a job that does not exist. It rises only when
    /// jobs are removed.
    pub fn job_removed(&self) -> Index {
        self.removals.any_job.max(self.removals.since).min(self.table_index(Table::Jobs))
    }

    /// The final state of an allocation that the last command has both ended and removed.
    pub(super) fn ended_by_last_command(&self, id: AllocId) -> Option<&Arc<Allocation>> {
        if self.removals.ended_at != self.index {
            return None;
        }
        self.removals.ended.get(&id)
    }
}
