//! Explains for every node how well it suits a group, or why it is rejected. Users need this when
//! nothing is placed, or placed somewhere unexpected.

use crate::ClusterView;
use crate::cluster::proposed::{ProposedNode, ProposedState};
use crate::placement::{PlacementRequest, Rejection};
use crate::rank::score::{self, Score};
use cluster_state::Algorithm;
use model::{Allocation, DesiredStatus, Job, NodeId, ScorePart, TaskGroup};

/// The result of one node for the next allocation of a group.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeExplanation {
    pub node: NodeId,
    pub node_name: String,
    /// All constraints and states that rule the node out.
    pub filtered: Vec<String>,
    /// All resources that the node lacks, if nothing else rules it out.
    pub exhausted: Vec<String>,
    /// The parts of the score; `score` is their mean.
    pub score_parts: Vec<(ScorePart, f64)>,
    /// `None` if the group cannot be placed on the node.
    pub score: Option<f64>,
}

/// The results for all nodes: best first, rejected ones last.
pub fn explain_nodes(view: &ClusterView<'_>, job: &Job, group: &TaskGroup, seed: u64) -> Vec<NodeExplanation> {
    let holds = |alloc: &&&Allocation| alloc.is_live() && alloc.desired == DesiredStatus::Run;
    let kept: Vec<&Allocation> = view.allocs.iter().filter(holds).copied().collect();
    let proposed = ProposedState::new(view.state, job, &kept);
    let request = PlacementRequest::new(&proposed, job, group, view.settings.algorithm, seed);

    // An even spread compares a node with the least used value among the feasible nodes, so register those first.
    let mut properties = request.property_sets(&proposed);
    for state in view.state.states().filter(|state| request.feasibility.allows(&state.node)) {
        properties.partition_of(&state.node);
    }
    properties.refresh();

    let mut explanations: Vec<NodeExplanation> = Vec::with_capacity(view.state.len());
    for state in view.state.states() {
        let candidate = proposed.proposed(state);
        let partition = properties.partition_of(&state.node);
        let boost = properties.has_spreads().then(|| properties.boost(partition));
        let rejection = request.rejection(&candidate, Some(&properties));
        explanations.push(explain_node(&request, &candidate, rejection, boost));
    }

    explanations.sort_by(|a, b| {
        let rank = |explanation: &NodeExplanation| explanation.score.unwrap_or(f64::NEG_INFINITY);
        rank(b).total_cmp(&rank(a)).then_with(|| a.node_name.cmp(&b.node_name))
    });
    explanations
}

/// Why the node would not take over a slot of the group; empty if it would. The allocation that has the slot now does not
/// count.
pub fn why_not_on(view: &ClusterView<'_>, job: &Job, group: &TaskGroup, slot: u32, node: NodeId) -> Vec<String> {
    let stays = |alloc: &&Allocation| {
        alloc.is_live() && alloc.desired == DesiredStatus::Run && !(alloc.group == group.name && alloc.slot == slot)
    };
    let kept: Vec<&Allocation> = view.allocs.iter().copied().filter(stays).collect();
    let proposed = ProposedState::new(view.state, job, &kept);
    let mut request = PlacementRequest::new(&proposed, job, group, view.settings.algorithm, 0);
    request.select_slot(slot);
    let Some(candidate) = proposed.proposed_node(node) else { return vec!["it runs no tasks".to_owned()] };
    match request.rejection(&candidate, None) {
        Some(Rejection::Filtered(reasons)) => reasons,
        Some(Rejection::Exhausted(misfits)) => misfits.iter().map(|misfit| format!("{misfit} exhausted")).collect(),
        None => Vec::new(),
    }
}

fn explain_node(
    request: &PlacementRequest<'_>,
    candidate: &ProposedNode<'_>,
    rejection: Option<Rejection>,
    boost: Option<f64>,
) -> NodeExplanation {
    let mut explanation = NodeExplanation {
        node: candidate.node().id,
        node_name: candidate.node().name.clone(),
        filtered: Vec::new(),
        exhausted: Vec::new(),
        score_parts: Vec::new(),
        score: None,
    };
    match rejection {
        Some(Rejection::Filtered(reasons)) => explanation.filtered = reasons,
        Some(Rejection::Exhausted(misfits)) => {
            explanation.exhausted = misfits.iter().map(ToString::to_string).collect()
        }
        None => {
            explanation.score_parts = score_parts(request, candidate, boost);
            let score = explanation.score_parts.iter().fold(Score::NONE, |score, (_, part)| score.with(*part));
            explanation.score = Some(score.mean());
        }
    }
    explanation
}

/// The parts whose mean is the score of a node.
pub(crate) fn score_parts(
    request: &PlacementRequest<'_>,
    candidate: &ProposedNode<'_>,
    boost: Option<f64>,
) -> Vec<(ScorePart, f64)> {
    let used = request.used_after(candidate);
    let fit = match request.algorithm {
        Algorithm::BinPack => ScorePart::BinPack,
        Algorithm::Spread => ScorePart::Spread,
    };
    let devices = request.feasibility.inventory.affinity(candidate.node());
    let collisions = candidate.of_job(request.group_number);
    let affinity = request.affinities.score(candidate.node(), &|job| candidate.of_any_job(job));
    let lacks_cpu = candidate.node().pressure.has(model::PressureKind::Cpu);
    let all = [
        Some((fit, score::fit(request.algorithm, used, candidate.node().resources))),
        (collisions > 0).then(|| (ScorePart::JobAntiAffinity, score::anti_affinity(collisions, request.group.count))),
        (affinity != 0.0).then_some((ScorePart::NodeAffinity, affinity)),
        (devices != 0.0).then_some((ScorePart::Devices, devices)),
        lacks_cpu.then_some((ScorePart::CpuPressure, score::CPU_PRESSURE_PENALTY)),
        boost.map(|boost| (ScorePart::AllocationSpread, boost)),
    ];
    all.into_iter().flatten().collect()
}
