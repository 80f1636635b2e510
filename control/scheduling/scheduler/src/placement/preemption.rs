//! Preemption: chooses which less important allocations to stop so that another one can be placed.
//!
//! Victims have a priority at least [`PRIORITY_DELTA`] points lower, so a preempted allocation can never
//! preempt its successor, and there are no cycles. Victims keep their resources until they have
//! ended, and the new allocation waits for that. Allocations that are about to end anyway are
//! waited for before anything is preempted.

use crate::ClusterState;
use crate::cluster::proposed::{ProposedNode, ProposedState};
use crate::placement::{PlacementRequest, Rejection};
use crate::random::Random;
use crate::rank::score;
use model::alloc::resources;
use model::{AllocId, Allocation, DesiredStatus, JobId, Node, NodeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

pub(crate) const PRIORITY_DELTA: u8 = 10;
/// Added to the distance of a victim for each one beyond what its group's `migrate` block allows to
/// stop at once.
const MAX_PARALLEL_PENALTY: f64 = 50.0;
/// Maximum number of nodes examined for one allocation.
const NODES_MAX: usize = 1024;

/// Allocations that this plan has preempted already.
#[derive(Default)]
pub(crate) struct Victims {
    ids: BTreeSet<AllocId>,
    by_job: BTreeMap<JobId, u32>,
    by_group: BTreeMap<(JobId, String), u32>,
    /// How many allocations system jobs should have. Counting that takes a look at every node.
    wanted: Rc<RefCell<BTreeMap<JobId, u32>>>,
}

/// The allocations to preempt on a node.
pub(crate) struct PreemptionChoice {
    pub(crate) node: NodeId,
    pub(crate) victims: Vec<Arc<Allocation>>,
}

impl Victims {
    pub(crate) fn add(&mut self, alloc: &Allocation) {
        self.ids.insert(alloc.id);
        *self.by_job.entry(alloc.job_id().clone()).or_default() += 1;
        *self.by_group.entry((alloc.job_id().clone(), alloc.group.clone())).or_default() += 1;
    }

    /// Whether the allocation may be preempted for one of this priority, at all.
    fn is_preemptible(&self, alloc: &Allocation, priority: u8, state: &ClusterState) -> bool {
        alloc.desired == DesiredStatus::Run
            && alloc.job.priority.saturating_add(PRIORITY_DELTA) <= priority
            && !self.ids.contains(&alloc.id)
            && self.budget_allows(alloc, state)
    }

    /// Whether the disruption budget allows to stop the allocation. An unhealthy one costs nothing.
    fn budget_allows(&self, alloc: &Allocation, state: &ClusterState) -> bool {
        let Some(budget) = alloc.job.disruption.filter(|_| alloc.is_healthy()) else { return true };
        let taken = self.by_job.get(alloc.job_id()).copied().unwrap_or(0);
        self.wanted(&alloc.job, state).saturating_sub(state.healthy(alloc.job_id())) + taken < budget.max_unavailable
    }

    fn wanted(&self, job: &model::Job, state: &ClusterState) -> u32 {
        if !job.kind.is_system() {
            return job.groups.iter().map(|group| group.count).sum();
        }
        *self.wanted.borrow_mut().entry(job.id.clone()).or_insert_with(|| {
            let mut wanted = 0;
            for group in job.groups.iter().filter(|group| group.count > 0) {
                let feasibility = crate::feasibility::Feasibility::new(job, group);
                let in_service = state.nodes().filter(|node| node.status.is_reachable() && node.drain.is_none());
                wanted += in_service.filter(|node| feasibility.allows(node)).count() as u32;
            }
            wanted
        })
    }

    /// How badly the allocation suits as a victim; the lowest is preferred.
    fn distance(&self, request: &PlacementRequest<'_>, alloc: &Allocation) -> f64 {
        // The Euclidean distance between the allocation's resources and the requested ones, relative to the request.
        let requested = request.demand;
        let has = resources::demand_of(alloc);
        let apart = |requested: u64, has: u64| match requested {
            0 => 0.0,
            requested => (requested as f64 - has as f64) / requested as f64,
        };
        let parts = [
            apart(requested.cpu_mhz, has.cpu_mhz),
            apart(requested.memory_mb, has.memory_mb),
            apart(requested.disk_mb, has.disk_mb),
        ];
        let in_size = parts.iter().map(|part| part * part).sum::<f64>().sqrt();

        let taken = self.by_group.get(&(alloc.job_id().clone(), alloc.group.clone())).copied().unwrap_or(0);
        let at_once = alloc.task_group().map_or(1, |group| group.migrate.max_parallel);
        let extra = (taken + 1).saturating_sub(at_once);
        in_size + f64::from(extra) * MAX_PARALLEL_PENALTY
    }
}

/// Chooses, among all nodes or only the given one, the node where the least important allocations
/// have to be preempted.
pub(crate) fn choose(
    proposed: &mut ProposedState<'_>,
    request: &PlacementRequest<'_>,
    only: Option<NodeId>,
    victims: &Victims,
) -> Option<PreemptionChoice> {
    let nodes: Vec<NodeId> = match only {
        Some(node) => vec![node],
        None => exhausted(proposed, request),
    };

    let mut best: Option<ScoredChoice> = None;
    for id in nodes {
        let Some(chosen) = on_node(proposed, request, id, victims) else { continue };
        let Some(node) = proposed.node(id) else { continue };
        let next = ScoredChoice {
            score: preemption_score(request, node, &chosen),
            tie_break: tie_break(request, id),
            choice: PreemptionChoice { node: id, victims: chosen },
        };
        if best.as_ref().is_none_or(|best| next.is_at_least_as_good_as(best)) {
            best = Some(next);
        }
    }
    best.map(|best| best.choice)
}

struct ScoredChoice {
    score: f64,
    /// Decides between equal scores.
    tie_break: u64,
    choice: PreemptionChoice,
}

impl ScoredChoice {
    fn is_at_least_as_good_as(&self, other: &Self) -> bool {
        self.score.total_cmp(&other.score).then(self.tie_break.cmp(&other.tie_break)).is_ge()
    }
}

/// Nodes that are rejected only for lack of capacity, in an order that depends on the seed.
fn exhausted(proposed: &ProposedState<'_>, request: &PlacementRequest<'_>) -> Vec<NodeId> {
    let properties = request.property_sets(proposed);
    let is_exhausted = |candidate: &ProposedNode<'_>| {
        matches!(request.rejection(candidate, Some(&properties)), Some(Rejection::Exhausted(_)))
    };
    let candidates = proposed.state.states().map(|state| proposed.proposed(state)).filter(is_exhausted);
    let mut nodes: Vec<NodeId> = candidates.map(|candidate| candidate.node().id).collect();
    nodes.sort_by_key(|node| (tie_break(request, *node), *node));
    nodes.truncate(NODES_MAX);
    nodes
}

fn tie_break(request: &PlacementRequest<'_>, node: NodeId) -> u64 {
    Random::new(request.seed, &[node.0.as_u128()]).next()
}

/// Chooses victims on one node: lowest priority first and, among equals, the closest in size.
/// Afterwards those that need not be stopped after all are spared.
fn on_node(
    proposed: &mut ProposedState<'_>,
    request: &PlacementRequest<'_>,
    node: NodeId,
    victims: &Victims,
) -> Option<Vec<Arc<Allocation>>> {
    // Order the candidates. One that holds a static port of the group comes first, because no other can free that port.
    let state = proposed.state.state(node)?;
    let is_candidate = |alloc: &&Arc<Allocation>| {
        *alloc.job_id() != request.job.id && victims.is_preemptible(alloc, request.job.priority, proposed.state)
    };
    let mut candidates: Vec<&Arc<Allocation>> = state.live.allocs.iter().filter(is_candidate).collect();
    let candidate = proposed.proposed(state);
    candidates.sort_by(|a, b| {
        let distances = victims.distance(request, a).total_cmp(&victims.distance(request, b));
        let port_conflict = request.holds_static_port(&candidate, b).cmp(&request.holds_static_port(&candidate, a));
        port_conflict.then(a.job.priority.cmp(&b.job.priority)).then(distances).then(a.id.cmp(&b.id))
    });

    // Free their resources one by one until the group fits. The budgets are checked again on a copy of the counts,
    // because several candidates may belong to one job, and this node may not be chosen in the end.
    let mut chosen: Vec<Arc<Allocation>> = Vec::new();
    let mut budget =
        Victims { by_job: victims.by_job.clone(), wanted: Rc::clone(&victims.wanted), ..Victims::default() };
    for alloc in candidates {
        if fits(proposed, request, node) {
            break;
        }
        if budget.budget_allows(alloc, proposed.state) {
            budget.add(alloc);
            proposed.free_resources(alloc);
            chosen.push(Arc::clone(alloc));
        }
    }

    // This is only a trial, so all resources count as used again afterwards. `minimize` does that for those it spares.
    if !fits(proposed, request, node) {
        for alloc in &chosen {
            proposed.reclaim_resources(alloc);
        }
        return None;
    }
    let needed = minimize(proposed, request, node, chosen.clone());
    for alloc in &chosen {
        if needed.iter().any(|victim| victim.id == alloc.id) {
            proposed.reclaim_resources(alloc);
        }
    }
    Some(needed)
}

/// Removes victims that are not needed, starting with the most important ones. The resources of
/// spared ones count as used again.
fn minimize(
    proposed: &mut ProposedState<'_>,
    request: &PlacementRequest<'_>,
    node: NodeId,
    mut chosen: Vec<Arc<Allocation>>,
) -> Vec<Arc<Allocation>> {
    chosen.sort_by_key(|alloc| std::cmp::Reverse((alloc.job.priority, alloc.id)));
    let mut needed = Vec::new();
    for alloc in chosen {
        proposed.reclaim_resources(&alloc);
        if !fits(proposed, request, node) {
            proposed.free_resources(&alloc);
            needed.push(alloc);
        }
    }
    needed
}

fn fits(proposed: &ProposedState<'_>, request: &PlacementRequest<'_>, node: NodeId) -> bool {
    proposed.proposed_node(node).is_some_and(|candidate| request.rejection(&candidate, None).is_none())
}

/// The mean of how unimportant the victims are and how well the node suits.
fn preemption_score(request: &PlacementRequest<'_>, node: &Node, victims: &[Arc<Allocation>]) -> f64 {
    let priorities = victims.iter().map(|alloc| f64::from(alloc.job.priority));
    let highest = priorities.clone().fold(1.0, f64::max);
    let net_priority = highest + priorities.sum::<f64>() / highest;
    // A logistic curve, which falls from 1 to 0 as the net priority rises.
    let unimportance = 1.0 / (1.0 + (0.0048 * (net_priority - 2048.0)).exp());
    (unimportance + score::fit(request.algorithm, request.demand, node.resources)) / 2.0
}
