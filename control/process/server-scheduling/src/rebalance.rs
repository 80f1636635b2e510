//! Rebalancing: moves allocations to better nodes after nodes have joined or drains have ended, or
//! only suggests it, depending on the cluster's settings. `scheduler::rebalance` decides what may
//! move, and how much at once.

use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, Evaluation, Rebalance};
use futures::future::BoxFuture;
use model::{AllocId, JobId, NodeId};
use scheduler::Move;
use server_core::clock;
use server_core::raft::Replica;
use server_core::state::evals;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Tracks new nodes, and the moves made because of them.
#[derive(Default)]
struct Tracker {
    nodes: BTreeSet<NodeId>,
    /// When the newest node joined, if nothing has been moved to it yet.
    joined_at: Option<Instant>,
    in_progress: BTreeSet<AllocId>,
}

/// Rebalances the cluster. Runs while this server leads.
pub fn run(replica: Arc<Replica>, delay: Duration) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut tracker = Tracker { nodes: placeable(&replica.snapshot()), ..Tracker::default() };
        loop {
            tokio::time::sleep(CHECK_INTERVAL.min(delay)).await;
            let catalog = replica.snapshot();
            if !tracker.is_due(&catalog, delay) {
                continue;
            }
            let at_once = catalog.cluster().scheduler_settings().rebalance_at_once as usize;
            let moves = best_moves(catalog.clone(), at_once).await;
            match catalog.cluster().scheduler_settings().rebalance {
                Rebalance::Automatic if !moves.is_empty() && tracker.is_new(&moves) => {
                    tracing::info!(allocations = moves.len(), "rebalancing allocations");
                    if let Err(error) = replica.propose(Command::UpsertEvals(evals(&catalog, &moves))).await {
                        tracing::warn!(%error, "failed to create evaluations for rebalancing");
                    }
                }
                _ => {
                    // Nothing more is moved until another node joins.
                    tracker.joined_at = None;
                    if !moves.is_empty() {
                        let allocations = moves.len();
                        tracing::info!(
                            allocations,
                            "allocations could be rebalanced; see `meshctl operator scheduler rebalance`"
                        );
                    }
                }
            }
        }
    })
}

impl Tracker {
    /// Whether nodes have joined and stayed, and the allocations moved earlier have stopped on their old nodes.
    fn is_due(&mut self, catalog: &Catalog, delay: Duration) -> bool {
        let nodes = placeable(catalog);
        if !nodes.is_subset(&self.nodes) {
            self.joined_at = Some(Instant::now());
            self.in_progress = BTreeSet::new();
        }
        self.nodes = nodes;

        let is_wanted = catalog.cluster().scheduler_settings().rebalance != Rebalance::Off;
        let has_settled = self.joined_at.is_some_and(|at| at.elapsed() >= delay);
        if !is_wanted || !has_settled {
            return false;
        }
        let mut moved = self.in_progress.iter().filter_map(|id| catalog.allocs().get(*id));
        !moved.any(|alloc| alloc.is_live() && alloc.desired == model::DesiredStatus::Stop)
    }

    /// Whether the moves differ from the last ones. Moves that could not be carried out are not
    /// requested again and again.
    fn is_new(&mut self, moves: &[Move]) -> bool {
        let requested: BTreeSet<AllocId> = moves.iter().map(|step| step.alloc).collect();
        let is_new = requested != self.in_progress;
        self.in_progress = requested;
        is_new
    }
}

fn placeable(catalog: &Catalog) -> BTreeSet<NodeId> {
    catalog.nodes().iter().filter(|node| node.is_schedulable()).map(|node| node.id).collect()
}

/// The moves with the largest gain. Examines every job, so it runs on a blocking thread.
pub async fn best_moves(catalog: Catalog, limit: usize) -> Vec<Move> {
    let result = tokio::task::spawn_blocking(move || {
        let jobs: Vec<_> = catalog.jobs().iter().cloned().collect();
        let settings = catalog.cluster().scheduler_settings();
        scheduler::rebalance(&super::state_of(&catalog), &jobs, settings, limit, clock::random_seed())
    });
    result.await.unwrap_or_else(|_| {
        tracing::error!("failed to compute moves for rebalancing; this is a bug");
        Vec::new()
    })
}

/// One evaluation per job, which requests its moves.
pub fn evals(catalog: &Catalog, moves: &[Move]) -> Vec<Evaluation> {
    let mut by_job: BTreeMap<&JobId, Vec<AllocId>> = BTreeMap::new();
    for alloc in moves.iter().filter_map(|step| catalog.allocs().get(step.alloc)) {
        by_job.entry(alloc.job_id()).or_default().push(alloc.id);
    }
    let eval = |(id, moving): (&JobId, Vec<AllocId>)| {
        let job = catalog.jobs().get(id)?;
        Some(Evaluation { rebalance_allocs: moving, ..evals::for_job(job, EvalTrigger::NodeUpdate) })
    };
    by_job.into_iter().filter_map(eval).collect()
}
