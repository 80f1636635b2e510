//! Evaluations that are blocked until capacity is freed. They are woken by a node of a class that may run the job, by
//! one of the specific nodes they wait for, or by capacity in a quota.
//!
//! No wake-up is lost: the last change of every node and quota is remembered, and an evaluation
//! that blocks is compared with the changes made after the state its plan was based on.

use model::{EvalId, Index, JobId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Hash of everything constraints can refer to on a node, except attributes unique to one node.
/// Nodes of one class are interchangeable for them.
pub type Class = u64;

/// Number of node changes remembered individually. When it is exceeded, the oldest count as changes
/// of every node.
const CHANGES_MAX: usize = 4096;

/// A node with newly free capacity: it came up, became eligible, or one of its allocations ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Capacity {
    pub node: NodeId,
    pub class: Class,
}

/// What a blocked evaluation waits for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Interest {
    /// Any node, except those of classes already known to be infeasible.
    AnyClassExcept(BTreeSet<Class>),
    /// One of these nodes, each of which has to run an allocation (system jobs).
    Nodes(BTreeSet<NodeId>),
    /// Capacity in a quota. `besides` is what other groups of the job wait for.
    Quota { name: String, besides: Option<Box<Interest>> },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Row {
    pub(crate) job_id: JobId,
    pub(crate) priority: u8,
    pub(crate) created: Index,
    pub(crate) interest: Interest,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Blocked {
    rows: BTreeMap<EvalId, Row>,
    changes: BTreeMap<NodeId, (Index, Class)>,
    /// The index at which each quota last gained capacity.
    quotas: BTreeMap<String, Index>,
    /// Changes up to this index have been forgotten.
    floor: Index,
}

impl Interest {
    /// Matches any freed capacity.
    pub fn anything() -> Self {
        Interest::AnyClassExcept(BTreeSet::new())
    }

    fn concerns(&self, capacity: Capacity) -> bool {
        match self {
            Interest::AnyClassExcept(excluded) => !excluded.contains(&capacity.class),
            Interest::Nodes(nodes) => nodes.contains(&capacity.node),
            Interest::Quota { besides, .. } => besides.as_ref().is_some_and(|besides| besides.concerns(capacity)),
        }
    }

    fn quota(&self) -> Option<&str> {
        match self {
            Interest::Quota { name, .. } => Some(name),
            _ => None,
        }
    }
}

impl Blocked {
    pub(crate) fn after(floor: Index) -> Self {
        Self { floor, ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn remove(&mut self, id: EvalId) {
        self.rows.remove(&id);
    }

    /// Blocks the evaluation, or returns it at once if what it waits for changed after the state at
    /// `seen`. An older entry of the same evaluation is removed first, so that it is never in two places.
    pub(crate) fn insert(&mut self, id: EvalId, row: Row, seen: Index) -> Option<Row> {
        self.rows.remove(&id);
        let missed = |(node, (index, class)): (&NodeId, &(Index, Class))| {
            *index > seen && row.interest.concerns(Capacity { node: *node, class: *class })
        };
        let quota = row.interest.quota().and_then(|name| self.quotas.get(name));
        if self.floor > seen || self.changes.iter().any(missed) || quota.is_some_and(|index| *index > seen) {
            return Some(row);
        }
        self.rows.insert(id, row);
        None
    }

    pub(crate) fn wake(&mut self, capacity: Capacity, index: Index) -> Vec<(EvalId, Row)> {
        self.changes.insert(capacity.node, (index, capacity.class));
        if self.changes.len() > CHANGES_MAX {
            self.forget_oldest();
        }
        self.take(|interest| interest.concerns(capacity))
    }

    pub(crate) fn wake_now(&mut self, capacity: Capacity) -> Vec<(EvalId, Row)> {
        self.take(|interest| interest.concerns(capacity))
    }

    pub(crate) fn wake_for_quota(&mut self, name: &str, index: Index) -> Vec<(EvalId, Row)> {
        if self.quotas.len() >= CHANGES_MAX && !self.quotas.contains_key(name) {
            self.floor = self.quotas.values().copied().fold(self.floor, Index::max);
            self.quotas.clear();
        }
        self.quotas.insert(name.to_owned(), index);
        self.take(|interest| interest.quota() == Some(name))
    }

    fn take(&mut self, is_concerned: impl Fn(&Interest) -> bool) -> Vec<(EvalId, Row)> {
        let concerned = self.rows.iter().filter(|(_, row)| is_concerned(&row.interest));
        let ids: Vec<EvalId> = concerned.map(|(id, _)| *id).collect();
        ids.into_iter().filter_map(|id| self.rows.remove(&id).map(|row| (id, row))).collect()
    }

    fn forget_oldest(&mut self) {
        let mut indices: Vec<Index> = self.changes.values().map(|(index, _)| *index).collect();
        let middle = indices.len() / 2;
        let (_, floor, _) = indices.select_nth_unstable(middle);
        self.floor = self.floor.max(*floor);
        self.changes.retain(|_, (index, _)| *index > self.floor);
    }
}
