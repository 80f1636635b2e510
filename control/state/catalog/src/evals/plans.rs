//! The evaluation's side of applying a plan: whether it still awaits one, and how the plan concludes it.

use super::{Evals, is_delayed};
use crate::ApplyContext;
use crate::watch::modify_indexes::ModifyIndexes;
use cluster_state::{EvalStatus, Evaluation, Plan, Refusal};
use model::Index;
use std::sync::Arc;

impl Evals {
    /// The evaluation that the plan belongs to. It may still be blocked, because waking an
    /// evaluation is not recorded in the log.
    pub(crate) fn awaiting_plan(&self, plan: &Plan) -> Result<Arc<Evaluation>, Refusal> {
        let eval = self.by_id.get(&plan.eval_id).ok_or(Refusal::EvalUnknown { id: plan.eval_id })?;
        if eval.job_id != plan.job_id {
            return Err(Refusal::EvalMismatch { id: eval.id, job_id: eval.job_id.clone() });
        }
        if !matches!(eval.status, EvalStatus::Pending | EvalStatus::Blocked) {
            return Err(Refusal::EvalNotPending { id: eval.id, status: eval.status });
        }
        Ok(eval.clone())
    }

    /// Whether another plan for the job took effect, at least in part, after the state that this one was made from. Together,
    /// the two might stop more allocations than an update or a drain allows. Even an empty plan would end an evaluation
    /// that has to follow the other one. This happens only to plans in flight during a change of leader.
    pub(crate) fn is_plan_superseded(&self, plan: &Plan) -> bool {
        self.of_job(&plan.job_id)
            .any(|eval| eval.snapshot_index != Index::default() && eval.modified_at_index > plan.snapshot_index)
    }

    /// Concludes the evaluation: complete, or blocked if something waits for capacity. If parts of the
    /// plan were dropped it stays pending, because the job has to be evaluated again with the newer state.
    pub(crate) fn conclude(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        eval: &Evaluation,
        plan: &Plan,
        is_fully_applied: bool,
    ) {
        let blocked = !plan.failures.is_empty();
        let (status, status_description) = match (is_fully_applied, blocked) {
            (false, _) => (EvalStatus::Pending, "parts of its plan no longer fitted".to_owned()),
            (true, true) => (EvalStatus::Blocked, blocked_description(plan)),
            (true, false) => (EvalStatus::Complete, String::new()),
        };
        let concluded = Evaluation {
            status,
            status_description,
            failures: plan.failures.clone(),
            queued: plan.queued.clone(),
            // The request to move allocations counts once; those that could not be moved stay.
            rebalance_allocs: Vec::new(),
            snapshot_index: plan.snapshot_index,
            ..eval.clone()
        };
        self.put(at, indexes, concluded.clone());
        if is_fully_applied {
            self.cancel_covered(at, indexes, &concluded, plan.snapshot_index);
        }
    }

    /// Cancels the job's other evaluations that are covered by a plan made from the state at
    /// `seen`: pending ones created by then, and blocked ones, because the newest evaluation knows
    /// best what could not be placed.
    fn cancel_covered(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes, newer: &Evaluation, seen: Index) {
        self.cancel_others(at, indexes, newer, |other| match other.status {
            EvalStatus::Pending => !is_delayed(other, at) && other.created_at_index <= seen,
            EvalStatus::Blocked => true,
            _ => false,
        });
    }
}

fn blocked_description(plan: &Plan) -> String {
    match plan.failures.values().find_map(|failure| failure.over_quota.as_ref()) {
        Some(over) => format!("waits for room in quota {:?}", over.quota),
        None => "waits for capacity".to_owned(),
    }
}
