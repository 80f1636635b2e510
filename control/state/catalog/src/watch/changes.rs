//! Differences between two states, from which events are made. The tables share structure between
//! states, so the cost depends on the size of the difference, not of the tables.

use crate::Catalog;
use cluster_state::acl::{AclPolicy, AclRole, AclToken};
use cluster_state::store::lock::LockSession;
use cluster_state::{
    CsiVolume, Deployment, DynamicVolume, Evaluation, Intention, JobRecord, KvEntry, Namespace, NodePool, Quota,
    RegionLink, ServerRecord, Variable,
};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use model::{Allocation, Instance, Job, Node, Template, TemplateSource};
use std::sync::Arc;

/// This many bytes weigh as much as one change.
pub(super) const WEIGHT_BYTES: usize = 4096;
/// A rough estimate of what a task takes without its templates.
const TASK_BYTES: usize = 512;

/// A record before and after the change. At least one of the two is present.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row<T> {
    pub before: Option<T>,
    pub after: Option<T>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Node(Row<Arc<Node>>),
    Job(Row<Arc<Job>>),
    Evaluation(Row<Arc<Evaluation>>),
    Deployment(Row<Arc<Deployment>>),
    Allocation(Row<Arc<Allocation>>),
    /// The service instances of one allocation.
    Instances(Row<Arc<Vec<Instance>>>),
    Kv(Row<Arc<KvEntry>>),
    Variable(Row<Arc<Variable>>),
    /// Renewals are left out: they are frequent and have no subscribers.
    Session(Row<Arc<LockSession>>),
    Namespace(Row<Arc<Namespace>>),
    Quota(Row<Arc<Quota>>),
    Volume(Row<Arc<CsiVolume>>),
    HostVolume(Row<Arc<DynamicVolume>>),
    Pool(Row<Arc<NodePool>>),
    Policy(Row<Arc<AclPolicy>>),
    Role(Row<Arc<AclRole>>),
    Token(Row<Arc<AclToken>>),
    Intention(Row<Arc<Intention>>),
    Server(Row<ServerRecord>),
    Region(Row<Arc<RegionLink>>),
}

impl Change {
    /// The change's weight in the feed's ring, which is added to the size of its command. Only large values that the
    /// ring alone may keep alive are counted: other records are small, or stay shared with the catalog.
    pub(crate) fn weight(&self) -> usize {
        let bytes: usize = match self {
            Change::Kv(row) => row.before.iter().chain(&row.after).map(|entry| entry.value.len()).sum(),
            Change::Variable(row) => row.before.iter().chain(&row.after).map(|entry| entry.sealed.len()).sum(),
            // Small commands copy the whole job, for example to scale it.
            Change::Job(row) => row.after.as_deref().map_or(0, bytes_of),
            _ => 0,
        };
        1 + bytes / WEIGHT_BYTES
    }

    /// Whether subscribers get an event for it. Removing a terminal record emits none, because its final state was
    /// already published. Records of a purged job may be ended and removed by one command.
    pub(crate) fn is_event(&self, newer: &Catalog) -> bool {
        match self {
            Change::Evaluation(row) => row.after.is_some(),
            Change::Deployment(Row { before: Some(before), after: None }) => before.is_active(),
            Change::Allocation(Row { before: Some(before), after: None }) => before.is_live(),
            Change::Job(Row { before: Some(before), after: Some(after) }) => {
                // Launches and successful deployments also change the record of a job.
                (before.version, before.stopped) != (after.version, after.stopped)
            }
            // A purge brings an evaluation, garbage collection does not. If a purge has to wait for allocations, the
            // job's stop is published instead.
            Change::Job(Row { before: Some(before), after: None }) => {
                newer.evals.of_job(&before.id).any(|eval| eval.created_at_index == newer.index())
            }
            _ => true,
        }
    }

    pub(crate) fn removes_alloc(&self) -> bool {
        matches!(self, Change::Allocation(Row { after: None, .. }))
    }

    /// The change as subscribers get it. An allocation that one command has both ended and removed appears as ended.
    pub(crate) fn with_final_state(&self, newer: &Catalog) -> Change {
        match self {
            Change::Allocation(Row { before: Some(before), after: None }) => {
                let after = newer.ended_by_last_command(before.id).cloned();
                Change::Allocation(Row { before: Some(Arc::clone(before)), after })
            }
            change => change.clone(),
        }
    }
}

fn bytes_of(job: &Job) -> usize {
    let of_template = |template: &Template| match &template.source {
        TemplateSource::Inline(text) => text.len(),
        TemplateSource::File(_) => 0,
    };
    let tasks = job.groups.iter().flat_map(|group| &group.tasks);
    tasks.map(|task| TASK_BYTES + task.templates.iter().map(of_template).sum::<usize>()).sum()
}

impl Catalog {
    /// Everything that changed since `older`, with causes before their effects.
    pub fn changes_since(&self, older: &Catalog) -> Vec<Change> {
        let mut changes = Vec::new();
        diff_rows(older.nodes.table(), self.nodes.table(), |row| changes.push(Change::Node(row)));
        diff_rows(older.jobs.table(), self.jobs.table(), |row| {
            let newest = |stored: Option<Arc<JobRecord>>| stored.map(|stored| Arc::clone(stored.newest()));
            changes.push(Change::Job(Row { before: newest(row.before), after: newest(row.after) }));
        });
        diff_rows(older.evals.table(), self.evals.table(), |row| changes.push(Change::Evaluation(row)));
        diff_rows(older.deployments.table(), self.deployments.table(), |row| changes.push(Change::Deployment(row)));
        diff_rows(older.allocs.table(), self.allocs.table(), |row| changes.push(Change::Allocation(row)));
        diff_rows(older.services.instance_table(), self.services.instance_table(), |row| {
            changes.push(Change::Instances(row))
        });
        self.store.changes_since(&older.store, &mut changes);
        self.namespaces.changes_since(&older.namespaces, &mut changes);
        self.volumes.changes_since(&older.volumes, &mut changes);
        diff_rows(older.cluster.pool_table(), self.cluster.pool_table(), |row| changes.push(Change::Pool(row)));
        self.acl.changes_since(&older.acl, &mut changes);
        diff_rows(older.mesh.intention_table(), self.mesh.intention_table(), |row| {
            changes.push(Change::Intention(row))
        });
        diff_rows(older.cluster.server_table(), self.cluster.server_table(), |row| changes.push(Change::Server(row)));
        diff_rows(older.regions.link_table(), self.regions.link_table(), |row| changes.push(Change::Region(row)));
        changes
    }
}

/// Calls `found` for each difference between two tables. The comparison also visits neighbours of
/// changed records; identical `Arc`s are recognized by pointer because their contents are sized and implement `Eq`.
pub(crate) fn diff_rows<K: Ord, V: Clone + Eq>(
    older: &OrdMap<K, V>,
    newer: &OrdMap<K, V>,
    mut found: impl FnMut(Row<V>),
) {
    if older.ptr_eq(newer) {
        return;
    }
    for item in older.diff(newer) {
        found(match item {
            DiffItem::Add(_, after) => Row { before: None, after: Some(after.clone()) },
            DiffItem::Update { old: (_, before), new: (_, after) } => {
                Row { before: Some(before.clone()), after: Some(after.clone()) }
            }
            DiffItem::Remove(_, before) => Row { before: Some(before.clone()), after: None },
        });
    }
}
