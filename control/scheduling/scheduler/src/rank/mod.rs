//! Ranks candidate nodes by score while a group is placed. Finding the best node and updating its
//! score takes logarithmic time.
//!
//! ```text
//!   partition of the spreads ── lane per number of parts ── heap by the sum of the node's own parts
//! ```
//!
//! A score is the mean of several parts. The spread part is the same for all nodes of a partition, so it does not
//! affect the order within a heap. A mean orders nodes like their sum only if they have the same number of parts, so
//! there is one lane for each number.

pub(crate) mod score;
pub(crate) mod spread;

use crate::cluster::capacity_index::{self, Bucket};
use crate::cluster::proposed::ProposedState;
use crate::cluster::state::NodeState;
use crate::feasibility::ClassCache;
use crate::placement::PlacementRequest;
use crate::placement::node_stats::NodeStats;
use crate::random::Random;
use crate::rank::score::Score;
use crate::rank::spread::PropertySets;
use model::NodeId;
use std::cmp::Ordering;
use std::collections::{BinaryHeap, HashMap};

/// Maximum number of a node's own score parts: capacity, anti-affinity, affinity, devices and CPU pressure.
const LANES: usize = 5;
/// Up to this number of nodes all are scored, because that is cheaper than choosing a sample.
const FULL_SCAN_NODES_MAX: usize = 256;
/// Nodes sampled in addition to two per allocation.
const SAMPLE: usize = 32;

/// How many times the wanted number of nodes is examined in each bucket.
const SCAN_FACTOR: usize = 4;

pub(crate) struct Ranking<'a> {
    candidates: Vec<Candidate<'a>>,
    by_node: HashMap<NodeId, usize>,
    /// [`LANES`] heaps for each partition.
    lanes: Vec<BinaryHeap<Entry>>,
    properties: PropertySets<'a>,
    /// Number of proposed changes that the scores include.
    seen: usize,
    complete: bool,
    pub(crate) stats: NodeStats<'a>,
}

struct Candidate<'a> {
    state: &'a NodeState,
    /// Decides between equal scores.
    tie_break: u64,
    affinity: f64,
    partition: usize,
    /// Number of the current heap entry; older entries of this candidate are outdated.
    entry: u32,
}

/// A candidate with the score it had when the entry was pushed.
#[derive(Clone, Copy)]
struct Entry {
    sum: f64,
    tie_break: u64,
    candidate: usize,
    number: u32,
}

/// The best entry of a lane, with its total score.
#[derive(Clone, Copy)]
struct Top {
    score: f64,
    lane: usize,
    entry: Entry,
}

impl<'a> Ranking<'a> {
    /// Ranks all nodes or, if only free capacity matters, a sample that is sufficient for the group.
    pub(crate) fn new(request: &PlacementRequest<'a>, proposed: &ProposedState<'a>) -> Self {
        let wanted = request.group.count as usize * 2 + SAMPLE;
        if !request.can_sample() || proposed.state.len() <= FULL_SCAN_NODES_MAX || wanted * 2 >= proposed.state.len() {
            return Self::complete(request, proposed);
        }

        // The nodes that run the group already score lower by anti-affinity, so the sample grows by their number.
        let mut ranking = Self::empty(request, proposed);
        let mut cache = ClassCache::default();
        let wanted = wanted + proposed.counts(request.group_number).count();
        for state in sample(request, proposed, &mut cache, wanted, &mut ranking.stats) {
            ranking.add_candidate(request, proposed, state, 0.0);
        }
        ranking
    }

    pub(crate) fn complete(request: &PlacementRequest<'a>, proposed: &ProposedState<'a>) -> Self {
        let mut ranking = Self { complete: true, ..Self::empty(request, proposed) };
        let expected = proposed.state.len().min(FULL_SCAN_NODES_MAX);
        ranking.candidates.reserve(expected);
        ranking.by_node.reserve(expected);

        let mut cache = ClassCache::default();
        let mut affinity_by_class = HashMap::new();
        let of_class = request.affinities.depend_only_on_class();
        for state in proposed.state.states().filter(|state| state.node.is_schedulable()) {
            let node = proposed.proposed(state);
            if !request.allows_class(&mut cache, &node) {
                ranking.stats.count_filtered(state);
                continue;
            }
            let evaluate = || request.affinities.score(&state.node, &|job| node.of_any_job(job));
            let affinity =
                if of_class { *affinity_by_class.entry(state.class).or_insert_with(evaluate) } else { evaluate() };

            // A node without room becomes a candidate, too, because a later change of the plan may free some.
            let fits = ranking.add_candidate(request, proposed, state, affinity);
            if fits {
                ranking.stats.count_feasible();
            } else {
                ranking.stats.count_exhausted(request, state, &node);
            }
        }
        ranking.properties.refresh();
        ranking
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.complete
    }

    /// The best node now. The score of `avoid`, where the slot failed before, is reduced.
    pub(crate) fn best(
        &mut self,
        request: &PlacementRequest<'a>,
        proposed: &ProposedState<'a>,
        avoid: Option<NodeId>,
    ) -> Option<NodeId> {
        self.apply_changes(request, proposed);
        let best = self.top()?;
        let node = self.candidates[best.entry.candidate].id();
        if avoid != Some(node) {
            return Some(node);
        }

        // Set the best entry aside to see the second best, which wins unless the penalty leaves the best one ahead.
        self.lanes[best.lane].pop();
        let second = self.top();
        self.lanes[best.lane].push(best.entry);
        let instead = second.filter(|second| self.avoided(&best) <= second.score);
        Some(instead.map_or(node, |second| self.candidates[second.entry.candidate].id()))
    }

    /// The best node with its score.
    pub(crate) fn best_with_score(
        &mut self,
        request: &PlacementRequest<'a>,
        proposed: &ProposedState<'a>,
    ) -> Option<(NodeId, f64)> {
        self.apply_changes(request, proposed);
        self.top().map(|top| (self.candidates[top.entry.candidate].id(), top.score))
    }

    /// The `wanted` best nodes, best first.
    pub(crate) fn best_nodes(&mut self, wanted: usize) -> Vec<NodeId> {
        // A heap shows only its best entry, so take the entries out one by one, and put them back afterwards.
        let mut tops = Vec::with_capacity(wanted);
        while tops.len() < wanted
            && let Some(top) = self.top()
        {
            self.lanes[top.lane].pop();
            tops.push(top);
        }
        for top in &tops {
            self.lanes[top.lane].push(top.entry);
        }
        tops.iter().map(|top| self.candidates[top.entry.candidate].id()).collect()
    }

    /// The spread part of the node's score, if there are spreads.
    pub(crate) fn boost_of(&self, node: NodeId) -> Option<f64> {
        let candidate = &self.candidates[*self.by_node.get(&node)?];
        self.properties.has_spreads().then(|| self.properties.boost(candidate.partition))
    }

    /// The current score of the node; `None` if the group cannot be placed there.
    pub(crate) fn score_of(
        &mut self,
        request: &PlacementRequest<'a>,
        proposed: &ProposedState<'a>,
        node: NodeId,
    ) -> Option<f64> {
        self.apply_changes(request, proposed);
        let candidate = &self.candidates[*self.by_node.get(&node)?];
        let node = proposed.proposed(candidate.state);
        if !request.fits(&node) || !self.properties.is_open(candidate.partition) {
            return None;
        }
        let score = request.score(&node, candidate.affinity);
        let spread = self.properties.has_spreads().then(|| self.properties.boost(candidate.partition));
        Some(spread.map_or(score, |boost| score.with(boost)).mean())
    }

    /// The score with the reschedule penalty as one more part.
    fn avoided(&self, top: &Top) -> f64 {
        let parts = self.parts(top.lane);
        Score { sum: top.score * f64::from(parts), parts }.with(score::RESCHEDULE_PENALTY).mean()
    }

    /// The number of parts in the scores of a lane, including the spread part.
    fn parts(&self, lane: usize) -> u32 {
        (lane % LANES) as u32 + 1 + u32::from(self.properties.has_spreads())
    }

    /// The best entry of all partitions that have not reached a `distinct_property` limit.
    fn top(&mut self) -> Option<Top> {
        let mut best: Option<Top> = None;
        for partition in (0..self.lanes.len() / LANES).filter(|partition| self.properties.is_open(*partition)) {
            let boost = if self.properties.has_spreads() { self.properties.boost(partition) } else { 0.0 };
            for lane in partition * LANES..(partition + 1) * LANES {
                let Some(entry) = newest(&mut self.lanes[lane], &self.candidates) else { continue };
                let score = (entry.sum + boost) / f64::from(self.parts(lane));
                let better = |best: Top| (score, entry.tie_break) > (best.score, best.entry.tie_break);
                if best.is_none_or(better) {
                    best = Some(Top { score, lane, entry });
                }
            }
        }
        best
    }

    fn empty(request: &PlacementRequest<'a>, proposed: &ProposedState<'a>) -> Self {
        Self {
            candidates: Vec::new(),
            by_node: HashMap::new(),
            lanes: Vec::new(),
            properties: request.property_sets(proposed),
            seen: proposed.changes(),
            complete: false,
            stats: NodeStats::default(),
        }
    }

    /// Adds a candidate. Returns whether the group fits there now.
    fn add_candidate(
        &mut self,
        request: &PlacementRequest<'a>,
        proposed: &ProposedState<'a>,
        state: &'a NodeState,
        affinity: f64,
    ) -> bool {
        let partition = self.properties.partition_of(&state.node);
        self.lanes.resize_with(self.properties.partitions() * LANES, BinaryHeap::new);
        let tie_break = Random::new(request.seed, &[state.node.id.0.as_u128()]).next();
        self.by_node.insert(state.node.id, self.candidates.len());
        self.candidates.push(Candidate { state, tie_break, affinity, partition, entry: 0 });
        self.rescore(request, proposed, self.candidates.len() - 1)
    }

    /// Updates the scores with all proposed changes since the last call.
    fn apply_changes(&mut self, request: &PlacementRequest<'a>, proposed: &ProposedState<'a>) {
        let changes = proposed.changes_after(self.seen);
        self.seen = proposed.changes();
        for change in changes {
            if let (Some(group), Some(node)) = (change.group, proposed.node(change.node))
                && change.by != 0
            {
                self.properties.count(node, Some(group) == request.group_number, change.by);
            }
            if let Some(candidate) = self.by_node.get(&change.node) {
                self.rescore(request, proposed, *candidate);
            }
        }
        if !changes.is_empty() {
            self.properties.refresh();
        }
    }

    /// Gives the candidate a new entry if the group fits there now. Returns whether it does.
    fn rescore(&mut self, request: &PlacementRequest<'a>, proposed: &ProposedState<'a>, number: usize) -> bool {
        // The old entry cannot be removed from its heap. The new number marks it as outdated, and `newest` drops it.
        let candidate = &mut self.candidates[number];
        candidate.entry += 1;
        let node = proposed.proposed(candidate.state);
        if !request.fits(&node) {
            return false;
        }

        if !request.affinities.depend_only_on_class() {
            candidate.affinity = request.affinities.score(node.node(), &|job| node.of_any_job(job));
        }
        let score = request.score(&node, candidate.affinity);
        let lane = candidate.partition * LANES + score.parts as usize - 1;
        let entry =
            Entry { sum: score.sum, tie_break: candidate.tie_break, candidate: number, number: candidate.entry };
        self.lanes[lane].push(entry);
        true
    }
}

/// The best entry of the lane that is up to date.
fn newest(lane: &mut BinaryHeap<Entry>, candidates: &[Candidate<'_>]) -> Option<Entry> {
    while let Some(entry) = lane.peek() {
        if candidates[entry.candidate].entry == entry.number {
            return Some(*entry);
        }
        lane.pop();
    }
    None
}

/// A sample of nodes with about the best scores, taken from the most promising buckets. Has at
/// least `wanted` nodes if there are as many.
fn sample<'a>(
    request: &PlacementRequest<'a>,
    proposed: &ProposedState<'a>,
    cache: &mut ClassCache,
    wanted: usize,
    stats: &mut NodeStats<'a>,
) -> Vec<&'a NodeState> {
    let start = NodeId::from_random(Random::new(request.seed, &[]).bits());

    // Order the buckets by the score of their typical node, best first.
    let estimate = |bucket: &Bucket| {
        let (used, node) = bucket.typical_node();
        score::fit(request.algorithm, used.plus(request.demand), node)
    };
    let buckets = proposed.state.free().buckets().filter(|(bucket, _)| bucket.may_fit(request.demand));
    let mut buckets: Vec<_> = buckets.map(|(bucket, nodes)| (estimate(&bucket), bucket, nodes)).collect();
    buckets.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));

    // Only a part of each bucket is examined, so that the cost does not grow with the cluster.
    let mut found = Vec::with_capacity(wanted);
    for (.., nodes) in buckets {
        for id in capacity_index::cycle_from(nodes, start).take(SCAN_FACTOR * wanted) {
            let Some(state) = proposed.state.state(id) else { continue };
            let node = proposed.proposed(state);
            if !request.allows_class(cache, &node) {
                stats.count_filtered(state);
                continue;
            }
            if !request.fits(&node) {
                stats.count_exhausted(request, state, &node);
                continue;
            }
            stats.count_feasible();
            found.push(state);
            if found.len() >= wanted {
                return found;
            }
        }
    }
    found
}

impl Candidate<'_> {
    fn id(&self) -> NodeId {
        self.state.node.id
    }
}

impl Ord for Entry {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sum.total_cmp(&other.sum).then(self.tie_break.cmp(&other.tie_break)).then(self.number.cmp(&other.number))
    }
}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Entry {}
