//! Rebalancing: finds running allocations that would do better on another node, after nodes joined,
//! drains ended or attributes changed. It only makes suggestions; to carry them out, plan for the
//! job with [`crate::ClusterView::rebalance_allocs`].
//!
//! Only healthy allocations of service jobs are moved, and never more of a job at once than its
//! disruption budget allows (one, if it has none). A move has to gain at least [`GAIN_MIN`], so that
//! the next run does not revert it. Allocations with sticky disks or volumes stay with their data.

use crate::cluster::proposed::ProposedState;
use crate::cluster::state::ClusterState;
use crate::placement::PlacementRequest;
use crate::rank::Ranking;
use cluster_state::SchedulerSettings;
use model::{AllocId, Allocation, DesiredStatus, DisruptionBudget, Job, JobKind, NodeId, TaskGroup};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Minimum gain in score for a move.
pub const GAIN_MIN: f64 = 0.1;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Move {
    pub alloc: AllocId,
    pub from: NodeId,
    pub to: NodeId,
    /// Score on the current node.
    pub current_score: f64,
    /// Score on the new node.
    pub new_score: f64,
}

/// Suggests at most `limit` moves, those with the largest gain first. `jobs` are the newest versions.
pub fn rebalance(
    state: &ClusterState,
    jobs: &[Arc<Job>],
    settings: &SchedulerSettings,
    limit: usize,
    seed: u64,
) -> Vec<Move> {
    let mut by_job: BTreeMap<&model::JobId, Vec<&Allocation>> = BTreeMap::new();
    let running = state.states().flat_map(|node| &node.live.allocs).filter(|alloc| alloc.desired == DesiredStatus::Run);
    for alloc in running {
        by_job.entry(alloc.job_id()).or_default().push(alloc);
    }

    // Each job is examined against the current state, without the moves that are suggested for other jobs.
    let mut moves: Vec<Move> = Vec::new();
    for job in jobs.iter().filter(|job| job.kind == JobKind::Service && !job.stopped) {
        if let Some(allocs) = by_job.get(&job.id) {
            moves.extend(of_job(state, job, allocs, settings, seed));
        }
    }

    let gain = |suggested: &Move| suggested.new_score - suggested.current_score;
    moves.sort_by(|a, b| gain(b).total_cmp(&gain(a)).then(a.alloc.cmp(&b.alloc)));
    moves.truncate(limit);
    moves
}

fn of_job(
    state: &ClusterState,
    job: &Job,
    allocs: &[&Allocation],
    settings: &SchedulerSettings,
    seed: u64,
) -> Vec<Move> {
    let allowed = disruptions_allowed(state, job);
    // Allocations of two versions mean that a deployment is in progress, which places them by itself.
    if allowed == 0 || allocs.iter().any(|alloc| alloc.job.version != job.version) {
        return Vec::new();
    }

    let mut proposed = ProposedState::new(state, job, allocs);
    let mut moves = Vec::new();
    for group in job.groups.iter().filter(|group| !is_sticky(group)) {
        let request = PlacementRequest::new(&proposed, job, group, settings.algorithm, seed);
        let mut ranking = Ranking::complete(&request, &proposed);
        let mut of_group: Vec<&&Allocation> =
            allocs.iter().filter(|alloc| alloc.group == group.name && alloc.is_healthy()).collect();
        of_group.retain(|alloc| !alloc.has_written_image_volumes());
        of_group.sort_by_key(|alloc| (alloc.slot, alloc.id));
        for alloc in of_group {
            if moves.len() >= allowed {
                return moves;
            }

            // Take the allocation out of the cluster, so that its own node is scored like any other. A node on which it
            // could not be placed again scores -1.
            proposed.release_slot(alloc);
            proposed.free_resources(alloc);
            let current_score = ranking.score_of(&request, &proposed, alloc.node_id).unwrap_or(f64::MIN).max(-1.0);
            let best = ranking.best_with_score(&request, &proposed);
            proposed.reclaim_resources(alloc);

            // Count the allocation on the node where it will be, so that the next one is judged with this move.
            if let Some((to, new_score)) = best
                && to != alloc.node_id
                && new_score - current_score >= GAIN_MIN
            {
                moves.push(Move { alloc: alloc.id, from: alloc.node_id, to, current_score, new_score });
                proposed.add(&Allocation { node_id: to, ports: Vec::new(), ..Allocation::clone(alloc) });
            } else {
                proposed.hold_slot(alloc);
            }
        }
    }
    moves
}

fn is_sticky(group: &TaskGroup) -> bool {
    group.disk_sticky || !group.claimed_volumes(0).is_empty()
}

fn disruptions_allowed(state: &ClusterState, job: &Job) -> usize {
    let budget = job.disruption.unwrap_or(DisruptionBudget { max_unavailable: 1 });
    let wanted: u32 = job.groups.iter().map(|group| group.count).sum();
    budget.max_unavailable.saturating_sub(wanted.saturating_sub(state.healthy(&job.id))) as usize
}
