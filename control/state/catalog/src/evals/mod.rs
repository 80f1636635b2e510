//! Evaluations. A job has at most two immediate ones, one delayed and one blocked, and a short history.

mod plans;
mod removal;

use crate::features;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Catalog};
use cluster_state::{CatalogImage, EvalStatus, Evaluation, Table};
use imbl::{OrdMap, OrdSet};
use model::{AllocId, EvalId, JobId, Timestamp};
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

/// The evaluations of all jobs.
#[derive(Clone, Debug, Default)]
pub struct Evals {
    by_id: OrdMap<EvalId, Arc<Evaluation>>,
    /// Derived from the evaluations.
    by_job: OrdMap<JobId, OrdSet<EvalId>>,
}

impl Evals {
    pub fn get(&self, id: EvalId) -> Option<&Arc<Evaluation>> {
        self.by_id.get(&id)
    }

    /// All evaluations, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Evaluation>> {
        self.by_id.values()
    }

    pub fn of_job(&self, id: &JobId) -> impl Iterator<Item = &Arc<Evaluation>> {
        self.by_job.get(id).into_iter().flatten().filter_map(|id| self.by_id.get(id))
    }

    pub(crate) fn table(&self) -> &OrdMap<EvalId, Arc<Evaluation>> {
        &self.by_id
    }

    /// Moves this subject's records out of the image.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        let mut evals = Self::default();
        for eval in take(&mut image.evals) {
            evals.insert(eval);
        }
        evals
    }

    fn put(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes, mut eval: Evaluation) {
        // Older servers would drop these fields.
        if at.feature_level < features::EVAL_CAUSES {
            eval.node_id = None;
            eval.previous = None;
        }
        eval.modified_at = at.time;
        eval.modified_at_index = at.index;
        self.insert(Arc::new(eval));
        indexes.touch(Table::Evals, at);
    }

    fn insert(&mut self, eval: Arc<Evaluation>) {
        self.by_job.entry(eval.job_id.clone()).or_default().insert(eval.id);
        self.by_id.insert(eval.id, eval);
    }

    /// Cancels pending evaluations that `newer` makes superfluous. A delayed one replaces older
    /// delayed ones. Of the immediate ones, the oldest may be in progress and the newest covers all
    /// changes, so those in between are cancelled.
    fn cancel_redundant(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes, newer: &Evaluation) {
        let delayed = is_delayed(newer, at);
        let pending =
            |other: &&Arc<Evaluation>| other.status == EvalStatus::Pending && is_delayed(other, at) == delayed;

        let others = self.of_job(&newer.job_id).filter(|other| other.id != newer.id).filter(pending);
        let oldest = others.map(|other| (other.created_at_index, other.id)).min();
        let kept = if delayed { None } else { oldest.map(|(_, id)| id) };

        let canceled = self.cancel_others(at, indexes, newer, |other| pending(other) && Some(other.id) != kept);
        if at.rules().inherits_eval_requests {
            self.inherit_requests(at, indexes, newer.id, &canceled);
        }
    }

    /// Adds the requests of canceled evaluations to their successor, as no plan has fulfilled them yet.
    fn inherit_requests(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        id: EvalId,
        canceled: &[Arc<Evaluation>],
    ) {
        let has_request = |eval: &Arc<Evaluation>| eval.force_reschedule || !eval.rebalance_allocs.is_empty();
        let Some(existing) = self.by_id.get(&id) else { return };
        if !canceled.iter().any(has_request) {
            return;
        }

        let all = || canceled.iter().chain([existing]);
        let moving: BTreeSet<AllocId> = all().flat_map(|eval| eval.rebalance_allocs.iter().copied()).collect();
        let retries_failed = all().any(|eval| eval.force_reschedule);
        let next = Evaluation {
            force_reschedule: retries_failed,
            rebalance_allocs: moving.into_iter().collect(),
            ..Evaluation::clone(existing)
        };
        self.put(at, indexes, next);
    }

    /// Cancels the job's other evaluations for which `covered` is true. Returns them as they were before.
    fn cancel_others(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        newer: &Evaluation,
        covered: impl Fn(&&Arc<Evaluation>) -> bool,
    ) -> Vec<Arc<Evaluation>> {
        let older = self.of_job(&newer.job_id).filter(|other| other.id != newer.id);
        let canceled: Vec<Arc<Evaluation>> = older.filter(covered).cloned().collect();
        for eval in &canceled {
            let status_description = format!("canceled: evaluation {} covers it", newer.id);
            let next = Evaluation { status: EvalStatus::Canceled, status_description, ..Evaluation::clone(eval) };
            self.put(at, indexes, next);
        }
        canceled
    }
}

impl Catalog {
    pub(crate) fn upsert_evals(&mut self, at: ApplyContext, evals: &[Evaluation]) {
        for eval in evals {
            self.upsert_eval(at, eval);
        }
    }

    /// Stores the evaluation. A pending one cancels those of its job that it makes superfluous.
    pub(crate) fn upsert_eval(&mut self, at: ApplyContext, requested: &Evaluation) {
        let existing = self.evals.get(requested.id);
        // An evaluation cannot move to another job; the index by job would become wrong.
        if existing.is_some_and(|existing| existing.job_id != requested.job_id) {
            return;
        }

        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        self.evals.put(at, &mut self.indexes, Evaluation { created_at_index, ..requested.clone() });
        if requested.status == EvalStatus::Pending {
            self.evals.cancel_redundant(at, &mut self.indexes, requested);
        }
        self.prune_evals(at, &requested.job_id);
    }
}

fn is_delayed(eval: &Evaluation, at: ApplyContext) -> bool {
    eval.wait_until != Timestamp::NEVER && eval.wait_until > at.time
}

#[cfg(test)]
impl Evals {
    /// The secondary index by job, for tests of its consistency.
    pub(crate) fn ids_by_job(&self) -> impl Iterator<Item = &OrdSet<EvalId>> {
        self.by_job.values()
    }
}
