//! Tracks when records of a job or a node were last removed. Clients that wait for these records compare indices, and
//! the records that are left do not show a removal.
//!
//! Every server tracks this on its own, starting from the state it began with; it is not part of the image.

use crate::{ApplyContext, Catalog};
use imbl::OrdMap;
use model::{AllocId, Allocation, Index, JobId, NodeId, Table};
use std::sync::Arc;

#[derive(Clone, Debug, Default)]
pub(crate) struct RemovalIndexes {
    /// Only jobs and nodes that exist.
    by_job: OrdMap<JobId, Index>,
    by_node: OrdMap<NodeId, Index>,
    /// The last removal of any job.
    any_job: Index,
    /// Removals up to this index are not known.
    since: Index,
    /// The allocations that the command at this index has both ended and removed.
    ended: (Index, OrdMap<AllocId, Arc<Allocation>>),
}

impl RemovalIndexes {
    pub fn since(index: Index) -> Self {
        Self { since: index, ..Self::default() }
    }
}

impl Catalog {
    /// The index at which an allocation, evaluation, deployment or child of the job may last have been removed.
    pub fn removed_from_job(&self, id: &JobId) -> Index {
        self.removal_indexes.by_job.get(id).copied().unwrap_or(self.removal_indexes.since)
    }

    /// The index at which a job that does not exist may last have been removed. It rises only when jobs are removed.
    pub fn job_removed(&self) -> Index {
        self.removal_indexes.any_job.max(self.removal_indexes.since).min(self.table_index(Table::Jobs))
    }

    /// The index at which an allocation of the node may last have been removed.
    pub fn removed_from_node(&self, id: NodeId) -> Index {
        self.removal_indexes.by_node.get(&id).copied().unwrap_or(self.removal_indexes.since)
    }

    /// How an allocation ended that the last command has both ended and removed.
    pub(crate) fn ended_by_last_command(&self, id: AllocId) -> Option<&Arc<Allocation>> {
        let (at, ended) = &self.removal_indexes.ended;
        ended.get(&id).filter(|_| *at == self.index)
    }

    pub(crate) fn record_alloc_removal(&mut self, at: ApplyContext, alloc: Arc<Allocation>) {
        if self.removal_indexes.ended.0 != at.index {
            self.removal_indexes.ended = (at.index, OrdMap::new());
        }
        if alloc.modified_at_index == at.index {
            self.removal_indexes.ended.1.insert(alloc.id, alloc);
        }
    }

    pub(crate) fn record_removal_from_job(&mut self, at: ApplyContext, id: &JobId) {
        if self.jobs.contains_key(id) {
            self.removal_indexes.by_job.insert(id.clone(), at.index);
        }
    }

    pub(crate) fn record_removal_from_node(&mut self, at: ApplyContext, id: NodeId) {
        if self.nodes.contains_key(&id) {
            self.removal_indexes.by_node.insert(id, at.index);
        }
    }

    pub(crate) fn record_job_removal(&mut self, at: ApplyContext, id: &JobId) {
        self.removal_indexes.by_job.remove(id);
        self.removal_indexes.any_job = at.index;
    }

    pub(crate) fn clear_node_removals(&mut self, id: NodeId) {
        self.removal_indexes.by_node.remove(&id);
    }
}
