//! Evaluations. A job has at most two immediate ones, one delayed and one blocked, and a short history.

use crate::jobs::allocs::remove_member;
use crate::{ApplyContext, Catalog};
use imbl::OrdSet;
use model::{AllocId, EvalId, EvalStatus, Evaluation, Index, JobId, Table, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Finished evaluations that are kept per job.
const FINISHED_MAX: usize = 32;
/// How long finished evaluations of a purged job can still be queried.
const ORPHAN_RETENTION: Duration = Duration::from_secs(3600);

impl Catalog {
    pub(crate) fn upsert_evals(&mut self, at: ApplyContext, evals: &[Evaluation]) {
        evals.iter().for_each(|eval| self.upsert_eval(at, eval));
    }

    /// Stores the evaluation. A pending one cancels those of its job that it makes superfluous.
    pub(crate) fn upsert_eval(&mut self, at: ApplyContext, requested: &Evaluation) {
        let existing = self.evals.get(&requested.id);
        // An evaluation cannot move to another job; the index by job would become wrong.
        if existing.is_some_and(|existing| existing.job_id != requested.job_id) {
            return;
        }
        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        self.put_eval(at, Evaluation { created_at_index, ..requested.clone() });
        if requested.status == EvalStatus::Pending {
            self.cancel_redundant(at, requested);
        }
        self.prune_evals(at, &requested.job_id);
    }

    pub(crate) fn put_eval(&mut self, at: ApplyContext, mut eval: Evaluation) {
        if self.feature_level() < model::features::EVAL_CAUSES {
            (eval.node_id, eval.previous) = (None, None);
        }
        eval.modified_at = at.time;
        eval.modified_at_index = at.index;
        self.insert_eval(Arc::new(eval));
        self.touch(Table::Evals, at);
    }

    pub(crate) fn insert_eval(&mut self, eval: Arc<Evaluation>) {
        self.evals_by_job.entry(eval.job_id.clone()).or_default().insert(eval.id);
        self.evals.insert(eval.id, eval);
    }

    /// Cancels pending evaluations that `newer` makes superfluous. A delayed one replaces older
    /// delayed ones. Of the immediate ones, the oldest may be in progress and the newest covers all
    /// changes, so those in between are cancelled.
    fn cancel_redundant(&mut self, at: ApplyContext, newer: &Evaluation) {
        let delayed = is_delayed(newer, at);
        let pending =
            |other: &&Arc<Evaluation>| other.status == EvalStatus::Pending && is_delayed(other, at) == delayed;
        let others = self.evals_of_job(&newer.job_id).filter(|other| other.id != newer.id).filter(pending);
        let oldest = others.map(|other| (other.created_at_index, other.id)).min().filter(|_| !delayed);
        let kept = oldest.map(|(_, id)| id);
        let canceled = self.cancel_others(at, newer, |other| pending(other) && Some(other.id) != kept);
        if self.rules().inherits_eval_requests {
            self.inherit_requests(at, newer.id, &canceled);
        }
    }

    /// Adds the requests of canceled evaluations to their successor, as no plan has fulfilled them yet.
    fn inherit_requests(&mut self, at: ApplyContext, id: EvalId, canceled: &[Arc<Evaluation>]) {
        let has_request = |eval: &Arc<Evaluation>| eval.force_reschedule || !eval.rebalance_allocs.is_empty();
        let Some(existing) = self.evals.get(&id).filter(|_| canceled.iter().any(has_request)) else { return };
        let all = || canceled.iter().chain([existing]);
        let moving: BTreeSet<AllocId> = all().flat_map(|eval| eval.rebalance_allocs.iter().copied()).collect();
        let retries_failed = all().any(|eval| eval.force_reschedule);
        let next = Evaluation {
            force_reschedule: retries_failed,
            rebalance_allocs: moving.into_iter().collect(),
            ..Evaluation::clone(existing)
        };
        self.put_eval(at, next);
    }

    /// Cancels the job's other evaluations that are covered by a plan made from the state at
    /// `seen`: pending ones created by then, and blocked ones, because the newest evaluation knows
    /// best what could not be placed.
    pub(crate) fn cancel_covered(&mut self, at: ApplyContext, newer: &Evaluation, seen: Index) {
        self.cancel_others(at, newer, |other| match other.status {
            EvalStatus::Pending => !is_delayed(other, at) && other.created_at_index <= seen,
            EvalStatus::Blocked => true,
            _ => false,
        });
    }

    /// Returns the evaluations as they were before.
    fn cancel_others(
        &mut self,
        at: ApplyContext,
        newer: &Evaluation,
        covered: impl Fn(&&Arc<Evaluation>) -> bool,
    ) -> Vec<Arc<Evaluation>> {
        let older = self.evals_of_job(&newer.job_id).filter(|other| other.id != newer.id);
        let canceled: Vec<Arc<Evaluation>> = older.filter(covered).cloned().collect();
        for eval in &canceled {
            let status_description = format!("canceled: evaluation {} covers it", newer.id);
            self.put_eval(
                at,
                Evaluation { status: EvalStatus::Canceled, status_description, ..Evaluation::clone(eval) },
            );
        }
        canceled
    }

    fn prune_evals(&mut self, at: ApplyContext, job_id: &JobId) {
        if self.evals_by_job.get(job_id).map_or(0, OrdSet::len) <= 2 * FINISHED_MAX {
            return;
        }
        let finished = self.evals_of_job(job_id).filter(|eval| is_finished(eval));
        let mut finished: Vec<_> = finished.map(|eval| (eval.modified_at_index, eval.id)).collect();
        finished.sort();
        let surplus = finished.len().saturating_sub(FINISHED_MAX);
        finished[..surplus].iter().for_each(|(_, id)| self.remove_eval(at, *id));
    }

    /// Removes old evaluations of jobs that no longer exist.
    pub(crate) fn remove_orphaned_evals(&mut self, at: ApplyContext) {
        let orphaned: BTreeSet<&JobId> = self.evals_by_job.keys().filter(|id| !self.jobs.contains_key(*id)).collect();
        let evals = orphaned.into_iter().flat_map(|id| self.evals_of_job(id)).filter(|eval| is_finished(eval));
        let old: Vec<EvalId> =
            evals.filter(|eval| at.time.since(eval.modified_at) >= ORPHAN_RETENTION).map(|eval| eval.id).collect();
        old.into_iter().for_each(|id| self.remove_eval(at, id));
    }

    pub(crate) fn remove_eval(&mut self, at: ApplyContext, id: EvalId) {
        let Some(eval) = self.evals.remove(&id) else { return };
        remove_member(&mut self.evals_by_job, &eval.job_id, id);
        self.record_removal_from_job(at, &eval.job_id);
        self.touch(Table::Evals, at);
    }
}

fn is_delayed(eval: &Evaluation, at: ApplyContext) -> bool {
    eval.wait_until != Timestamp::NEVER && eval.wait_until > at.time
}

fn is_finished(eval: &Evaluation) -> bool {
    matches!(eval.status, EvalStatus::Complete | EvalStatus::Failed | EvalStatus::Canceled)
}
