//! Evaluations in Nomad's form. In Nomad, an evaluation that could not place everything is complete, and a
//! second one waits for capacity. The catalog stores both as one.

use super::{AllocationMetric, Evaluation};
use model::{EvalId, EvalStatus, Evaluation as ModelEval};
use uuid::Uuid;

impl Evaluation {
    /// The one or two evaluations that clients see for this one.
    pub fn all_of(eval: &ModelEval) -> Vec<Self> {
        let shown = Self::from(eval);
        match eval.status {
            EvalStatus::Blocked => {
                let placed = Self {
                    status: EvalStatus::Complete.as_str().to_owned(),
                    status_description: String::new(),
                    blocked_eval: waiting_id(eval.id).to_string(),
                    ..shown
                };
                vec![placed, Self::waiting(eval)]
            }
            _ => vec![shown],
        }
    }

    /// The second evaluation, which waits (or waited) for capacity to place the rest.
    pub fn waiting(eval: &ModelEval) -> Self {
        Self {
            id: waiting_id(eval.id).to_string(),
            triggered_by: "queued-allocs".to_owned(),
            previous_eval: eval.id.to_string(),
            ..Self::from(eval)
        }
    }
}

/// Converts the id of either evaluation to that of the other: inverts the first eight hex digits, which are
/// those that users copy.
pub fn waiting_id(id: EvalId) -> EvalId {
    EvalId(Uuid::from_u128(id.0.as_u128() ^ u128::from(u32::MAX) << 96))
}

impl From<&ModelEval> for Evaluation {
    fn from(eval: &ModelEval) -> Self {
        let over = eval.failures.values().find_map(|failure| failure.over_quota.as_ref());
        let failures = eval.failures.iter().map(|(group, failure)| (group.clone(), AllocationMetric::from(failure)));
        Self {
            id: eval.id.to_string(),
            priority: i64::from(eval.priority),
            kind: "service".to_owned(),
            triggered_by: eval.trigger.as_str().to_owned(),
            namespace: eval.job_id.namespace().to_owned(),
            job_id: eval.job_id.name().to_owned(),
            status: eval.status.as_str().to_owned(),
            status_description: eval.status_description.clone(),
            failed_tg_allocs: (!eval.failures.is_empty()).then(|| failures.collect()),
            queued_allocations: eval.queued.clone(),
            quota_limit_reached: over.map(|over| over.quota.clone()).unwrap_or_default(),
            snapshot_index: eval.snapshot_index.0,
            create_index: eval.created_at_index.0,
            modify_index: eval.modified_at_index.0,
            create_time: eval.created_at.0,
            modify_time: eval.modified_at.0,
            ..Self::default()
        }
    }
}
