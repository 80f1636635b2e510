//! Whether a node accepts new allocations, and drains, which move its allocations elsewhere.

use super::Nodes;
use crate::{ApplyContext, Catalog};
use cluster_state::Refusal;
use model::attribution::{Actor, DrainAuthors};
use model::{Drain, DrainStatus, Eligibility, LastDrain, Node, NodeId, Pressure};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Catalog {
    pub(crate) fn set_node_eligibility(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        eligibility: Eligibility,
    ) -> Result<(), Refusal> {
        let existing = self.nodes.existing(id)?.clone();
        if eligibility == Eligibility::Eligible && existing.drain.is_some() {
            return Err(Refusal::NodeDraining { id });
        }
        let mut node = Node { eligibility, ..Node::clone(&existing) };
        if let Some(drain) = &mut node.last_drain
            && existing.eligibility == Eligibility::Eligible
            && self.feature_level >= crate::features::SUPERSEDED_DRAINS
        {
            drain.is_superseded = true;
        }
        self.put_node(at, node);
        Ok(())
    }

    pub(crate) fn set_node_pressure(&mut self, at: ApplyContext, nodes: &[(NodeId, Pressure)]) {
        for (id, pressure) in nodes {
            if let Some(existing) = self.nodes.get(*id).cloned() {
                self.put_node(at, Node { pressure: pressure.clone(), ..Node::clone(&existing) });
            }
        }
    }

    pub(crate) fn set_node_drain(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        drain: Option<Drain>,
        eligibility: Eligibility,
        meta: &BTreeMap<String, String>,
    ) -> Result<(), Refusal> {
        let existing = self.nodes.existing(id)?.clone();

        // The leader's report of a completed drain may arrive just after a user has cancelled it.
        let keeps_eligibility = eligibility == Eligibility::Ineligible
            && self.feature_level >= crate::features::DRAIN_END_KEEPS_ELIGIBILITY;
        let eligibility = match drain {
            Some(_) => Eligibility::Ineligible,
            None if keeps_eligibility => existing.eligibility,
            None => eligibility,
        };

        let last_drain = if self.rules().records_last_drain {
            self.last_drain(at, &existing, drain, meta).map(Box::new)
        } else {
            None
        };
        self.put_node(at, Node { drain, eligibility, last_drain, ..Node::clone(&existing) });
        Ok(())
    }

    /// The record of the node's newest drain, after its drain is set to `drain` (`None`: ended).
    fn last_drain(
        &self,
        at: ApplyContext,
        node: &Node,
        drain: Option<Drain>,
        meta: &BTreeMap<String, String>,
    ) -> Option<LastDrain> {
        let Some(newest) = drain.or(node.drain) else { return node.last_drain.as_deref().cloned() };
        let is_empty = || !self.allocs.of_node(node.id).any(|alloc| alloc.is_live() && newest.moves(alloc));
        let status = match drain {
            Some(_) => DrainStatus::Draining,
            None if is_empty() => DrainStatus::Complete,
            None => DrainStatus::Canceled,
        };

        // Changing a drain in progress does not start a new one.
        let before = node.last_drain.as_deref().filter(|_| node.drain.is_some());
        let started_at = before.map_or(newest.started_at, |before| before.started_at);
        let kept_meta = before.filter(|_| meta.is_empty()).map_or(meta, |before| &before.meta);
        Some(LastDrain {
            started_at,
            updated_at: at.time,
            status,
            meta: kept_meta.clone(),
            authors: Default::default(),
            is_superseded: false,
        })
    }
}

impl Nodes {
    /// Records who started or updated the node's drain. `older` has the nodes as they were before the command.
    pub(crate) fn record_drain_author(&mut self, older: &Self, id: NodeId, author: Option<&Arc<Actor>>) {
        let Some(before) = older.get(id) else { return };
        let Some(node) = self.by_id.get_mut(&id).map(Arc::make_mut) else { return };
        let author = author.cloned();
        let authors = match (before.drain, node.drain) {
            (None, None) => return,
            (None, Some(_)) => DrainAuthors { started_by: author, updated_by: None },
            (Some(_), _) => {
                let known = before.last_drain.as_ref().map(|drain| drain.authors.clone()).unwrap_or_default();
                DrainAuthors { started_by: known.started_by, updated_by: author.or(known.updated_by) }
            }
        };
        if let Some(drain) = &mut node.last_drain {
            drain.authors = authors;
        }
    }
}
