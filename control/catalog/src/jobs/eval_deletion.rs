//! Deletion of evaluations by an operator, who sheds a backlog while the evaluation broker is paused.

use crate::store::invalid;
use crate::{ApplyContext, Catalog};
use model::{EvalId, EvalStatus, Evaluation, Refusal};

impl Catalog {
    /// Whether none of the allocations that the evaluation placed is live.
    pub fn is_eval_deletable(&self, eval: &Evaluation) -> bool {
        !self.allocs_of_job(&eval.job_id).any(|alloc| alloc.eval_id == eval.id && alloc.is_live())
    }

    /// Evaluations that are gone already are skipped.
    pub(crate) fn delete_evals(&mut self, at: ApplyContext, ids: &[EvalId], unblock: &[EvalId]) -> Result<(), Refusal> {
        if !self.scheduler.is_paused {
            return Err(invalid("eval broker", "must be paused to delete evaluations"));
        }
        for id in unblock {
            if let Some(eval) = self.eval(*id).filter(|eval| eval.status == EvalStatus::Blocked) {
                let complete = Evaluation { status: EvalStatus::Complete, ..Evaluation::clone(eval) };
                self.put_eval(at, complete);
            }
        }
        for id in ids {
            if self.eval(*id).is_some_and(|eval| !self.is_eval_deletable(eval)) {
                return Err(invalid(&id.to_string(), "the evaluation has live allocations and is not safe to delete"));
            }
            self.remove_eval(at, *id);
        }
        Ok(())
    }
}
