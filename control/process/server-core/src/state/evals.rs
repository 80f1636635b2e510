//! Creates evaluations, which request the scheduler to process a job.

use crate::clock;
use catalog::Catalog;
use cluster_state::{EvalTrigger, Evaluation};
use model::{EvalId, Job, JobId, NodeId};
use std::collections::BTreeSet;

pub fn for_job(job: &Job, trigger: EvalTrigger) -> Evaluation {
    new_eval(job.id.clone(), job.priority, trigger)
}

/// One evaluation for each job with live allocations on the node.
pub fn for_node(catalog: &Catalog, id: NodeId, trigger: EvalTrigger) -> Vec<Evaluation> {
    let evals = for_nodes(catalog, [id], trigger).into_iter();
    evals.map(|eval| Evaluation { node_id: Some(id), ..eval }).collect()
}

/// One evaluation for each job with live allocations on any of the nodes.
pub fn for_nodes(catalog: &Catalog, ids: impl IntoIterator<Item = NodeId>, trigger: EvalTrigger) -> Vec<Evaluation> {
    let mut jobs: BTreeSet<&JobId> = BTreeSet::new();
    for id in ids {
        for alloc in catalog.allocs().of_node(id) {
            if alloc.is_live() {
                jobs.insert(alloc.job_id());
            }
        }
    }
    jobs.into_iter().filter_map(|job_id| catalog.jobs().get(job_id)).map(|job| for_job(job, trigger)).collect()
}

/// A pending evaluation that is due immediately.
pub fn new_eval(job_id: JobId, priority: u8, trigger: EvalTrigger) -> Evaluation {
    Evaluation::pending(EvalId::from_random(clock::random_bits()), job_id, priority, trigger, clock::now())
}
