//! Counts why nodes were rejected for a group. The reasons are kept as numbers and turned into text
//! once, for the record that is stored with the group's allocations.

use crate::cluster::proposed::ProposedNode;
use crate::cluster::state::{ClassId, NodeState};
use crate::feasibility::Feasibility;
use crate::placement::{PlacementRequest, count_rejection};
use cluster_state::scheduling::capacity::Exhausted;
use model::{Node, NodeCounts};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct NodeStats<'a> {
    evaluated: u32,
    /// Classes that may not run the group: one example node of each, and the number of nodes seen.
    filtered: BTreeMap<ClassId, (&'a Node, u32)>,
    /// Nodes without enough capacity, by class name.
    exhausted: BTreeMap<&'a str, u32>,
    dimensions: Vec<(Exhausted, u32)>,
    /// Nodes that may lack more than capacity. Their reasons are determined at once.
    others: NodeCounts,
}

impl<'a> NodeStats<'a> {
    pub(crate) fn count_feasible(&mut self) {
        self.evaluated += 1;
    }

    /// Counts a node whose class may not run the group.
    pub(crate) fn count_filtered(&mut self, state: &'a NodeState) {
        self.evaluated += 1;
        let (_, nodes) = self.filtered.entry(state.class).or_insert((&state.node, 0));
        *nodes += 1;
    }

    /// Counts a node whose class may run the group, but on which it does not fit.
    pub(crate) fn count_exhausted(
        &mut self,
        request: &PlacementRequest<'_>,
        state: &'a NodeState,
        proposed: &ProposedNode<'_>,
    ) {
        self.evaluated += 1;
        if !request.needs_only_capacity() {
            count_rejection(&mut self.others, proposed.node(), request.rejection(proposed, None));
            return;
        }

        *self.exhausted.entry(&state.node.class).or_default() += 1;
        for exhausted in request.exhausted_dimensions(proposed) {
            match self.dimensions.iter_mut().find(|(known, _)| *known == exhausted) {
                Some((_, nodes)) => *nodes += 1,
                None => self.dimensions.push((exhausted, 1)),
            }
        }
    }

    pub(crate) fn counts(&self, feasibility: &Feasibility<'_>) -> NodeCounts {
        let mut counts = NodeCounts { evaluated: self.evaluated, ..self.others.clone() };
        for (node, nodes) in self.filtered.values() {
            counts.filtered += nodes;
            add(&mut counts.classes_filtered, &node.class, *nodes);
            for reason in feasibility.class_filter_reasons(node) {
                add(&mut counts.constraints_filtered, &reason, *nodes);
            }
        }
        for (class, nodes) in &self.exhausted {
            counts.exhausted += nodes;
            add(&mut counts.classes_exhausted, class, *nodes);
        }
        for (dimension, nodes) in &self.dimensions {
            add(&mut counts.dimensions_exhausted, &dimension.to_string(), *nodes);
        }
        counts
    }
}

/// Adds to a count, unless the name is empty.
pub(crate) fn add(counts: &mut BTreeMap<String, u32>, name: &str, nodes: u32) {
    if !name.is_empty() {
        *counts.entry(name.to_owned()).or_default() += nodes;
    }
}
