//! Placement metrics: why allocations were placed where they were. One record is shared by all
//! allocations of a group in a plan.

use crate::cluster::proposed::ProposedState;
use crate::placement::explain::score_parts;
use crate::placement::{PlacementRequest, PlacementResult};
use crate::random::Random;
use crate::rank::score::RESCHEDULE_PENALTY;
use model::{Allocation, NodeId, NodeScore, SCORES_MAX, ScorePart, ScoreValue};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of best nodes whose scores are recorded with the first placement.
const TOP_SCORES: usize = 5;

impl<'a> PlacementRequest<'a> {
    /// Like [`PlacementRequest::find_on`], for an allocation that belongs on this node or nowhere.
    pub(crate) fn find_pinned<'f>(
        &mut self,
        proposed: &ProposedState<'f>,
        node: NodeId,
        random: &mut Random,
    ) -> PlacementResult<'f> {
        let found = self.find_on(proposed, node, random)?;
        self.metrics.nodes.evaluated += 1;
        self.record_score(proposed, node, None);
        Ok(found)
    }

    /// Records the score of the chosen node and, at the first placement, the scores of the best nodes.
    pub(crate) fn record_scores(&mut self, proposed: &ProposedState<'a>, chosen: NodeId, avoid: Option<NodeId>) {
        if self.metrics.scores.is_empty()
            && let Some(ranking) = &mut self.ranking
        {
            let counts = ranking.stats.counts(&self.feasibility);
            let best = ranking.best_nodes(TOP_SCORES);
            self.metrics.nodes = counts;
            for node in best {
                self.record_score(proposed, node, avoid);
            }
        }
        self.record_score(proposed, chosen, avoid);
    }

    /// Attaches the metrics to the allocations that were placed by this request.
    pub(crate) fn attach_metrics(self, placed: &mut [Allocation]) {
        if placed.is_empty() {
            return;
        }

        // An allocation that is restored in an older version was placed by that version's request.
        let newest = Arc::new(self.metrics);
        let older = self.older.into_iter().map(|(version, older)| (version, Arc::new(older.metrics)));
        let older: BTreeMap<u64, _> = older.collect();
        for alloc in placed {
            alloc.metrics = Some(Arc::clone(older.get(&alloc.job.version).unwrap_or(&newest)));
        }
    }

    fn record_score(&mut self, proposed: &ProposedState<'_>, node: NodeId, avoid: Option<NodeId>) {
        let scores = &self.metrics.scores;
        if scores.len() >= SCORES_MAX || scores.iter().any(|known| known.node_id == node) {
            return;
        }
        let Some(candidate) = proposed.proposed_node(node) else { return };
        let boost = self.ranking.as_ref().and_then(|ranking| ranking.boost_of(node));
        let penalty = (avoid == Some(node)).then_some((ScorePart::ReschedulePenalty, RESCHEDULE_PENALTY));
        let parts = score_parts(self, &candidate, boost).into_iter().chain(penalty);
        let parts = parts.map(|(part, score)| (part, ScoreValue::of(score))).collect();
        self.metrics.scores.push(NodeScore { node_id: node, parts });
    }
}
