//! Removal of evaluations: those beyond a job's history, those of purged jobs, and those that an operator deletes to
//! shed a backlog while the evaluation broker is paused.

use crate::refusals::invalid;
use crate::secondary_index::remove_member;
use crate::{ApplyContext, Catalog};
use cluster_state::{EvalStatus, Evaluation, Refusal, Table};
use imbl::OrdSet;
use model::{EvalId, JobId};
use std::collections::BTreeSet;
use std::time::Duration;

/// Finished evaluations that are kept per job.
const FINISHED_MAX: usize = 32;
/// How long finished evaluations of a purged job can still be queried.
const ORPHAN_RETENTION: Duration = Duration::from_secs(3600);

impl Catalog {
    /// Deletes evaluations at an operator's request. Those that no longer exist are skipped.
    pub(crate) fn delete_evals(&mut self, at: ApplyContext, ids: &[EvalId], unblock: &[EvalId]) -> Result<(), Refusal> {
        if !self.cluster.scheduler_settings().is_paused {
            return Err(invalid("eval broker", "must be paused to delete evaluations"));
        }

        // The evaluations in `unblock` are completed instead of deleted.
        for id in unblock {
            if let Some(eval) = self.evals.get(*id).filter(|eval| eval.status == EvalStatus::Blocked) {
                let complete = Evaluation { status: EvalStatus::Complete, ..Evaluation::clone(eval) };
                self.evals.put(at, &mut self.indexes, complete);
            }
        }

        for id in ids {
            if self.evals.get(*id).is_some_and(|eval| !self.allocs.is_eval_deletable(eval)) {
                return Err(invalid(&id.to_string(), "the evaluation has live allocations and is not safe to delete"));
            }
            self.remove_eval(at, *id);
        }
        Ok(())
    }

    /// Once the job has more than twice [`FINISHED_MAX`] evaluations, keeps only that many finished ones.
    pub(super) fn prune_evals(&mut self, at: ApplyContext, job_id: &JobId) {
        if self.evals.by_job.get(job_id).map_or(0, OrdSet::len) <= 2 * FINISHED_MAX {
            return;
        }
        let finished = self.evals.of_job(job_id).filter(|eval| is_finished(eval));
        let mut finished: Vec<_> = finished.map(|eval| (eval.modified_at_index, eval.id)).collect();
        finished.sort();
        let surplus = finished.len().saturating_sub(FINISHED_MAX);
        for (_, id) in &finished[..surplus] {
            self.remove_eval(at, *id);
        }
    }

    /// Removes old evaluations of jobs that no longer exist.
    pub(crate) fn remove_orphaned_evals(&mut self, at: ApplyContext) {
        let orphaned: BTreeSet<&JobId> = self.evals.by_job.keys().filter(|id| !self.jobs.contains(id)).collect();
        let evals = orphaned.into_iter().flat_map(|id| self.evals.of_job(id)).filter(|eval| is_finished(eval));
        let old: Vec<EvalId> =
            evals.filter(|eval| at.time.since(eval.modified_at) >= ORPHAN_RETENTION).map(|eval| eval.id).collect();
        for id in old {
            self.remove_eval(at, id);
        }
    }

    pub(crate) fn remove_eval(&mut self, at: ApplyContext, id: EvalId) {
        let Some(eval) = self.evals.by_id.remove(&id) else { return };
        remove_member(&mut self.evals.by_job, &eval.job_id, id);
        self.removals.record_removal_from_job(at, &self.jobs, &eval.job_id);
        self.indexes.touch(Table::Evals, at);
    }
}

fn is_finished(eval: &Evaluation) -> bool {
    matches!(eval.status, EvalStatus::Complete | EvalStatus::Failed | EvalStatus::Canceled)
}
