//! Splits plans into commands. A plan that is too large for one log entry is proposed in chunks, the last of which
//! concludes the evaluation.

use cluster_state::{Command, Evaluation, Plan};
use server_core::state::evals::new_eval;

/// Maximum number of stops, in-place updates and placements in one command; some hundred kilobytes.
pub(super) const CHANGES_MAX: usize = 4000;

/// Splits a plan into chunks of at most `changes_max` changes, in the order in which they have to take effect. Stops
/// come first, because a placement may need the slot that a stop releases.
pub(super) fn split(plan: Plan, changes_max: usize) -> Vec<Plan> {
    let mut rest = plan;
    let mut chunks = Vec::new();
    while size(&rest) > changes_max {
        let chunk = take(&mut rest, changes_max);
        chunks.push(chunk);
    }
    chunks.push(rest);
    chunks
}

pub(super) fn size(plan: &Plan) -> usize {
    plan.stops.len() + plan.in_place.len() + plan.restarts.len() + plan.preparations.len() + plan.placements.len()
}

fn take(rest: &mut Plan, mut capacity: usize) -> Plan {
    let stops = front(&mut rest.stops, &mut capacity);
    let in_place = front(&mut rest.in_place, &mut capacity);
    let restarts = front(&mut rest.restarts, &mut capacity);
    let preparations = front(&mut rest.preparations, &mut capacity);
    let placements = front(&mut rest.placements, &mut capacity);
    Plan {
        is_partial: true,
        preemption_evals: std::mem::take(&mut rest.preemption_evals),
        stops,
        in_place,
        restarts,
        preparations,
        placements,
        // The deployment goes into the first chunk, because placements and in-place updates refer to it.
        deployment: rest.deployment.take(),
        failures: Default::default(),
        queued: Default::default(),
        follow_up_at: None,
        eval_id: rest.eval_id,
        job_id: rest.job_id.clone(),
        snapshot_index: rest.snapshot_index,
    }
}

fn front<T>(items: &mut Vec<T>, capacity: &mut usize) -> Vec<T> {
    let rest = items.split_off(items.len().min(*capacity));
    let front = std::mem::replace(items, rest);
    *capacity -= front.len();
    front
}

/// Removes the node names from the plan's placements; the catalog fills them in.
pub(super) fn without_names(mut plan: Plan) -> Plan {
    for alloc in &mut plan.placements {
        alloc.node_name.clear();
    }
    plan
}

pub(super) fn command(plan: Plan, eval: &Evaluation) -> Command {
    // A follow-up continues what its evaluation began, such as a drain or a delayed reschedule.
    let follow_up = plan.follow_up_at.map(|wait_until| Evaluation {
        wait_until,
        node_id: eval.node_id,
        previous: Some(eval.id),
        ..new_eval(eval.job_id.clone(), eval.priority, eval.trigger)
    });
    Command::ApplyPlan { plan: Box::new(without_names(plan)), follow_up }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::PlannedStop;
    use model::{AllocId, EvalId, Index, JobId, Timestamp};

    fn plan(stops: u128, in_place: u128) -> Plan {
        let id = AllocId::from_random;
        Plan {
            eval_id: EvalId::from_random(1),
            job_id: JobId::in_default("big"),
            snapshot_index: Index(7),
            is_partial: false,
            preemption_evals: Vec::new(),
            stops: (0..stops).map(|n| PlannedStop { alloc_id: id(n), reason: String::new(), client: None }).collect(),
            placements: Vec::new(),
            preparations: Vec::new(),
            in_place: (0..in_place).map(|n| id(1000 + n)).collect(),
            restarts: Vec::new(),
            failures: Default::default(),
            queued: [("web".to_owned(), 3)].into(),
            deployment: None,
            follow_up_at: Some(Timestamp(9)),
        }
    }

    #[test]
    fn an_oversized_plan_is_split_into_chunks() {
        let parts = |stops, in_place| {
            let chunks = split(plan(stops, in_place), 10);
            let (last, others) = chunks.split_last().unwrap();
            assert!(
                others.iter().all(|chunk| chunk.is_partial && chunk.queued.is_empty() && chunk.follow_up_at.is_none())
            );
            assert!(!last.is_partial && last.queued.len() == 1 && last.follow_up_at.is_some());
            chunks.iter().map(|chunk| (chunk.stops.len(), chunk.in_place.len())).collect::<Vec<_>>()
        };
        assert_eq!(parts(10, 0), [(10, 0)]);
        assert_eq!(parts(10, 1), [(10, 0), (0, 1)]);
        assert_eq!(parts(13, 12), [(10, 0), (3, 7), (0, 5)]);
        assert_eq!(parts(0, 0), [(0, 0)]);
    }
}
