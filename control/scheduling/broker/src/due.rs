//! Finds the jobs that need an evaluation which no command has asked for: because of a drain, a waiting restart, a changed
//! node or another job. The leader looks for them periodically.

use catalog::Catalog;
use cluster_state::{EvalStatus, EvalTrigger, Evaluation};
use model::{Allocation, DesiredStatus, Drain, Index, Job, JobId, JobKind, Node, NodeId, Timestamp};
use scheduler::ClockJump;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// `ahead` is by how much the clock that shows `now` has jumped.
pub fn due_jobs(catalog: &Catalog, now: Timestamp, ahead: ClockJump) -> impl Iterator<Item = (&Job, EvalTrigger)> {
    let candidates = candidate_jobs(catalog).into_iter().filter_map(|id| catalog.jobs().get(id));
    candidates.filter(move |job| needs_eval(catalog, job, now, ahead)).map(|job| (job.as_ref(), trigger(catalog, job)))
}

/// Jobs that may be affected by drains, restarts, new nodes or other jobs. Checking all jobs at every tick
/// would be wasteful.
fn candidate_jobs(catalog: &Catalog) -> BTreeSet<&JobId> {
    let mut jobs = BTreeSet::new();
    for node in catalog.nodes().iter() {
        if node.drain.is_some() {
            jobs.extend(catalog.allocs().of_node(node.id).map(|alloc| alloc.job_id()));
        }
    }
    jobs.extend(catalog.allocs().awaiting_restart().map(|alloc| alloc.job_id()));
    for job in catalog.jobs().iter() {
        if job.kind == JobKind::System || !scheduler::referenced_jobs(job).is_empty() {
            jobs.insert(&job.id);
        }
    }
    jobs
}

fn trigger(catalog: &Catalog, job: &Job) -> EvalTrigger {
    match job.kind {
        _ if awaits_restart(catalog, job) => EvalTrigger::DeploymentWatcher,
        JobKind::System | JobKind::Sysbatch => EvalTrigger::NodeUpdate,
        JobKind::Service | JobKind::Batch => EvalTrigger::NodeDrain,
    }
}

/// Whether a change since the job's last evaluation requires a new one that nobody has requested.
fn needs_eval(catalog: &Catalog, job: &Job, now: Timestamp, ahead: ClockJump) -> bool {
    // An evaluation that is pending and due will see the change anyway.
    let waits =
        catalog.evals().of_job(&job.id).any(|eval| eval.status == EvalStatus::Pending && eval.wait_until <= now);
    if job.stopped || waits {
        return false;
    }

    // An evaluation that is deferred to a later time does not count.
    let last_eval =
        catalog.evals().of_job(&job.id).filter(|eval| eval.wait_until <= now).filter_map(|eval| LastEval::of(eval));
    let last_eval = last_eval.max().unwrap_or_default();
    (job.kind == JobKind::System && has_relevant_node_changed(catalog, job, last_eval))
        || companions_changed(catalog, job, last_eval)
        || drain_has_progressed(catalog, job, last_eval, |drain| {
            ahead.is_due(drain, now) && !ahead.is_due(drain, last_eval.created_at)
        })
        || gate_may_have_opened(catalog, job, last_eval)
}

fn awaits_restart(catalog: &Catalog, job: &Job) -> bool {
    catalog.allocs().awaiting_restart().any(|alloc| *alloc.job_id() == job.id)
}

/// Whether a restart waits, and one of the job's allocations has changed since its last evaluation.
fn gate_may_have_opened(catalog: &Catalog, job: &Job, last_eval: LastEval) -> bool {
    awaits_restart(catalog, job)
        && catalog.allocs().of_job(&job.id).any(|alloc| last_eval.is_newer(alloc.modified_at_index))
}

/// What the last evaluation of a job had seen. Its plan took effect later, so changes by others in between still count
/// as new.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LastEval {
    snapshot_index: Index,
    completed_index: Index,
    /// When the evaluation was created. It was planned at this time or later.
    created_at: Timestamp,
}

impl LastEval {
    fn of(eval: &Evaluation) -> Option<Self> {
        let concluded = eval.modified_at_index;
        let seen = match eval.status {
            // An evaluation from a restored snapshot may have an index that this log has not reached yet.
            EvalStatus::Complete | EvalStatus::Blocked if eval.snapshot_index != Index::default() => {
                eval.snapshot_index.min(concluded)
            }
            // Evaluating again at once would probably fail again.
            EvalStatus::Complete | EvalStatus::Blocked | EvalStatus::Failed => concluded,
            EvalStatus::Pending | EvalStatus::Canceled => return None,
        };
        // The clock may have been set back in between.
        let created_at = eval.created_at.min(eval.modified_at);
        Some(Self { snapshot_index: seen, completed_index: concluded, created_at })
    }

    fn is_newer(self, changed: Index) -> bool {
        // What changed at the index at which the evaluation was completed is its own plan.
        changed > self.snapshot_index && changed != self.completed_index
    }
}

/// Whether allocations were added or ended for jobs that this job's constraints refer to. Matters if this job runs on
/// every node permanently or is still waiting for placement.
fn companions_changed(catalog: &Catalog, job: &Job, last_eval: LastEval) -> bool {
    let is_affected =
        job.kind == JobKind::System || catalog.evals().of_job(&job.id).any(|eval| eval.status == EvalStatus::Blocked);
    if !is_affected {
        return false;
    }
    scheduler::referenced_jobs(job).iter().any(|id| {
        allocs_added_or_ended(catalog, id, last_eval)
            || catalog.jobs().children(id).any(|child| allocs_added_or_ended(catalog, &child.id, last_eval))
    })
}

fn allocs_added_or_ended(catalog: &Catalog, id: &JobId, last_eval: LastEval) -> bool {
    catalog.allocs().of_job(id).any(|alloc| {
        last_eval.is_newer(alloc.created_at_index) || (!alloc.is_live() && last_eval.is_newer(alloc.modified_at_index))
    })
}

/// Whether a new or returning node lacks the system job or its newest version, or an update may have waited for a node that
/// takes no allocations any more. Sysbatch jobs are only for the nodes that were there when they began: a new node would
/// otherwise run all past launches of a periodic one at once.
fn has_relevant_node_changed(catalog: &Catalog, job: &Job, last_eval: LastEval) -> bool {
    catalog.nodes().iter().filter(|node| last_eval.is_newer(node.modified_at_index)).any(|node| {
        let allocs = || catalog.allocs().of_node(node.id).filter(|alloc| *alloc.job_id() == job.id);
        if node.is_schedulable() {
            !allocs().any(|alloc| alloc.is_live() && alloc.job.version == job.version)
        } else {
            allocs().next().is_some() && !allocs().any(|alloc| alloc.is_live())
        }
    })
}

/// Whether a drain that affects the job has progressed since its last evaluation: allocations of
/// the job or the node changed, or the drain's deadline has passed.
fn drain_has_progressed(
    catalog: &Catalog,
    job: &Job,
    last_eval: LastEval,
    has_become_due: impl Fn(&Drain) -> bool,
) -> bool {
    // A large job may have thousands of allocations on these nodes, and each of them shows the same.
    let mut draining: BTreeMap<NodeId, (&Arc<Node>, Drain)> = BTreeMap::new();
    for alloc in catalog.allocs().of_job(&job.id) {
        if alloc.is_live()
            && alloc.desired == DesiredStatus::Run
            && let Some(node) = catalog.nodes().get(alloc.node_id)
            && let Some(drain) = node.drain
            && drain.moves(alloc)
        {
            draining.insert(node.id, (node, drain));
        }
    }
    if draining.is_empty() {
        return false;
    }

    let is_newer = |alloc: &Arc<Allocation>| last_eval.is_newer(alloc.modified_at_index);
    if catalog.allocs().of_job(&job.id).any(is_newer) {
        return true;
    }
    draining.into_values().any(|(node, drain)| {
        last_eval.is_newer(node.modified_at_index)
            || catalog.allocs().of_node(node.id).any(is_newer)
            || has_become_due(&drain)
    })
}
