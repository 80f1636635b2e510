//! A planning worker: takes an evaluation, plans it on a thread, proposes the plan, and plans again
//! what no longer fitted.

use super::planner::{Planner, ThreadPermit};
use super::{follow_up, mark_failed, plan_chunks, with_requests_of};
use catalog::Catalog;
use cluster_state::{Applied, Command, EvalStatus, EvalTrigger, Evaluation, PlacementFailure, Plan, Refusal};
use model::{AllocId, Allocation, EvalId, Index};
use server_core::clock::{self, ClockReading};
use server_core::raft::ProposeError;
use server_core::state::evals::new_eval;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of consecutive plans without progress, for services and for batch jobs; Nomad's limits.
const ATTEMPTS_MAX: u32 = 5;
const ATTEMPTS_MAX_BATCH: u32 = 2;
/// Pause after a plan without effect, so that the conflicting changes can be applied.
const PAUSE: Duration = Duration::from_millis(5);

/// Why an evaluation fails.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("the scheduler panicked; this is a bug, see the leader's log")]
    Panicked,
    #[error("{0}")]
    Refused(String),
    #[error("maximum plan attempts reached: the plans conflicted with other changes")]
    Conflicts,
}

/// A plan with the resources reserved until it has taken effect.
struct Planned {
    eval: Arc<Evaluation>,
    job_ends: bool,
    plan: Plan,
    reserved: Vec<Arc<Allocation>>,
}

/// The outcome of proposing a plan.
enum PlanOutcome {
    Applied(Index),
    /// The plan took effect only in part or not at all. The state at index `seen` includes what did.
    Conflict {
        progress: bool,
        seen: Index,
    },
    /// The evaluation is no longer open, because another one covers its job.
    Covered,
    Failed(String),
    /// There was no response. The next attempt sees in the state what remains to be done.
    Unknown,
}

pub(super) async fn work(planner: Arc<Planner>) {
    loop {
        let (delivery, thread) = planner.next().await;
        match process(&planner, delivery.eval_id, thread, || planner.extend(&delivery)).await {
            Some(done) => planner.ack(&delivery, done),
            None => planner.nack(&delivery),
        }
    }
}

/// Plans until the evaluation is concluded. Returns `None` if it should be retried. `extend` asks
/// the broker for more time, and returns whether the delivery is still valid.
#[tracing::instrument(name = "evaluation",  parent = None, skip_all, fields(id = %id))]
pub(super) async fn process(
    planner: &Arc<Planner>,
    id: EvalId,
    mut thread: Option<ThreadPermit>,
    extend: impl Fn() -> bool,
) -> Option<broker::EvalOutcome> {
    let mut attempts = 0;
    loop {
        // The caller's permit lasts for one plan. Later attempts wait for a thread like any other evaluation.
        let free = match thread.take() {
            Some(thread) => Some(thread),
            None => planner.thread().await,
        };
        let planned = match plan(planner, id, free).await {
            Ok(Some(planned)) => planned,
            Ok(None) => return Some(broker::EvalOutcome::Completed),
            Err(Panicked(None)) => return Some(broker::EvalOutcome::Completed),
            Err(Panicked(Some(eval))) => return fail(planner, id, &eval, Failure::Panicked).await,
        };
        if changes_nothing(&planned) {
            return Some(broker::EvalOutcome::StillBlocked(planned.plan.snapshot_index));
        }

        // Propose the plan. If work remains, bring the view up to date, so that the next plan sees what happened.
        let eval = Arc::clone(&planned.eval);
        let attempts_max = if planned.job_ends { ATTEMPTS_MAX_BATCH } else { ATTEMPTS_MAX };
        match submit(planner, planned).await {
            PlanOutcome::Applied(index) => {
                planner.sync_to(index).await;
                // An empty plan of which the job was changed meanwhile drops nothing, but has concluded nothing either.
                let known = planner.view().catalog.evals().get(eval.id).map(|eval| eval.status);
                if known != Some(EvalStatus::Pending) {
                    return Some(broker::EvalOutcome::Completed);
                }
            }
            PlanOutcome::Covered if eval.id == id => return Some(broker::EvalOutcome::Completed),
            // Another evaluation of the job was planned in place of `id`, which may still be open.
            PlanOutcome::Covered => planner.sync_to(eval.modified_at_index.next()).await,
            PlanOutcome::Failed(reason) => return fail(planner, id, &eval, Failure::Refused(reason)).await,
            PlanOutcome::Unknown => return None,
            PlanOutcome::Conflict { progress, seen } => {
                if progress {
                    attempts = 0;
                }
                planner.sync_to(seen).await;
            }
        }

        attempts += 1;
        if attempts >= attempts_max {
            return fail(planner, id, &eval, Failure::Conflicts).await;
        }
        if !extend() {
            return Some(broker::EvalOutcome::Completed);
        }
        tokio::time::sleep(PAUSE * attempts).await;
    }
}

/// The planning thread panicked. Contains the evaluation, if it still exists.
struct Panicked(Option<Arc<Evaluation>>);

/// Makes a plan and reserves its resources. `None` if the evaluation needs nothing any more.
async fn plan(planner: &Arc<Planner>, id: EvalId, thread: Option<ThreadPermit>) -> Result<Option<Planned>, Panicked> {
    let shared = Arc::clone(planner);
    let planning = tokio::task::spawn_blocking(move || {
        let _thread = thread;
        let planned = make_plan(&shared, id)?;
        if !planned.reserved.is_empty() {
            shared.view_mut().reserve(&planned.reserved);
        }
        Some(planned)
    });
    planning.await.map_err(|_| Panicked(planner.view().catalog.evals().get(id).cloned()))
}

/// Holds the view's read lock until it returns.
fn make_plan(planner: &Planner, id: EvalId) -> Option<Planned> {
    let seed = clock::random_seed();
    let view = planner.view();

    // The evaluation was delivered, so it is due even if the wall clock says otherwise. But if that was set
    // back, a time far ahead would end drains and other waits of the job early.
    let due = view.catalog.evals().get(id).map(|eval| eval.wait_until).unwrap_or_default();
    let time = planner.scheduler.clock.read();
    let eval = view.representative(id, time.now.max(due))?;
    let time = ClockReading { now: time.now.max(due.unless_future(time.now)), ..time };

    let kind = view.catalog.jobs().get(&eval.job_id).map(|job| job.kind);
    let job_ends = kind.is_some_and(|kind| kind.is_batch());
    let started_at = Instant::now();
    let plan = view.plan(&eval, time, seed);
    planner.measure_planning(kind, started_at);
    let reserved = plan.placements.iter().cloned().map(Arc::new).collect();
    Some(Planned { eval, job_ends, plan, reserved })
}

/// Whether a blocked evaluation stays blocked for the same reasons. That is not worth a log entry.
fn changes_nothing(planned: &Planned) -> bool {
    let Planned { eval, plan, .. } = planned;
    eval.status == EvalStatus::Blocked
        && plan.is_noop()
        && plan.follow_up_at.is_none()
        && eval.queued == plan.queued
        && eval.failures.values().map(reasons).eq(plan.failures.values().map(reasons))
}

/// The reasons for a placement failure, without the numbers of nodes.
fn reasons(failure: &PlacementFailure) -> (Vec<String>, Vec<String>, Vec<String>) {
    let mut over_quota = Vec::new();
    if let Some(over) = &failure.over_quota {
        over_quota.push(over.quota.clone());
        // Only the names of the limits: how much is missing changes all the time.
        for limit in &over.limits {
            over_quota.push(limit.split(' ').next().unwrap_or_default().to_owned());
        }
    }
    let filtered = failure.nodes.constraints_filtered.keys().cloned().collect();
    let exhausted = failure.nodes.dimensions_exhausted.keys().cloned().collect();
    (filtered, exhausted, over_quota)
}

/// Proposes the plan chunk by chunk, and releases what it reserved but did not get.
async fn submit(planner: &Arc<Planner>, planned: Planned) -> PlanOutcome {
    let Planned { eval, plan, reserved, .. } = planned;
    let started_at = Instant::now();
    let (outcome, dropped) = propose(planner, &eval, plan).await;
    planner.scheduler.replica.timings().measure("nomad.nomad.plan.submit", started_at);
    let lost: Vec<Arc<Allocation>> = match &outcome {
        PlanOutcome::Applied(_) => Vec::new(),
        PlanOutcome::Conflict { .. } => reserved.into_iter().filter(|alloc| dropped.contains(&alloc.id)).collect(),
        PlanOutcome::Covered | PlanOutcome::Failed(_) | PlanOutcome::Unknown => reserved,
    };
    planner.release(lost).await;
    outcome
}

async fn propose(planner: &Planner, eval: &Evaluation, plan: Plan) -> (PlanOutcome, BTreeSet<AllocId>) {
    // The next chunk is at the end, so that one that proves too large can be replaced by its parts.
    let mut queue: Vec<Plan> = plan_chunks::split(plan, plan_chunks::CHANGES_MAX);
    queue.reverse();
    let mut applied = Index::default();
    let mut progress = false;
    while let Some(chunk) = queue.pop() {
        let changes = plan_chunks::size(&chunk);
        match planner.scheduler.replica.propose(plan_chunks::command(chunk.clone(), eval)).await {
            Ok(Applied { index, dropped, .. }) if dropped.is_empty() => {
                applied = index;
                progress |= changes > 0;
            }
            Ok(Applied { index, dropped, .. }) => {
                tracing::info!(eval = %eval.id, job = %eval.job_id, dropped = dropped.len(), "plan was only partially applied; will retry");
                progress |= dropped.len() < changes;
                // The remaining chunks are not sent, so their reservations must be released too.
                let unsent = queue.iter().flat_map(|chunk| &chunk.placements).map(|alloc| alloc.id);
                let dropped = dropped.into_iter().chain(unsent).collect();
                return (PlanOutcome::Conflict { progress, seen: index }, dropped);
            }
            Err(ProposeError::TooLarge { .. }) if changes > 1 => {
                queue.extend(plan_chunks::split(chunk, changes.div_ceil(2)).into_iter().rev());
            }
            Err(error) => return (outcome_of(eval, error), BTreeSet::new()),
        }
    }
    (PlanOutcome::Applied(applied), BTreeSet::new())
}

fn outcome_of(eval: &Evaluation, error: ProposeError) -> PlanOutcome {
    match error {
        ProposeError::Refused(Refusal::EvalNotPending { .. } | Refusal::EvalUnknown { .. }) => PlanOutcome::Covered,
        ProposeError::Refused(refusal) => PlanOutcome::Failed(format!("the plan was rejected: {refusal}")),
        ProposeError::TooLarge { reason } => PlanOutcome::Failed(format!("the plan is too large: {reason}")),
        error => {
            tracing::warn!(eval = %eval.id, job = %eval.job_id, %error, "failed to commit a plan; will retry");
            PlanOutcome::Unknown
        }
    }
}

/// Marks the evaluation as failed, and sees to it that its job is evaluated again.
async fn fail(planner: &Planner, id: EvalId, eval: &Evaluation, failure: Failure) -> Option<broker::EvalOutcome> {
    let evals = after_failure(&planner.scheduler.replica.snapshot(), eval, &failure);
    let committed = planner.scheduler.replica.propose(Command::UpsertEvals(evals)).await.is_ok();
    // If a newer evaluation of the job was planned in place of `id`, then `id` still has to be processed.
    (committed && eval.id == id).then_some(broker::EvalOutcome::Completed)
}

/// The failed evaluation and those that follow it: one some minutes later and, if it only conflicted with other
/// changes, a blocked one that retries when something changes. That may never happen, although there is capacity.
fn after_failure(catalog: &Catalog, eval: &Evaluation, failure: &Failure) -> Vec<Evaluation> {
    let reason = failure.to_string();
    let failed = mark_failed(eval, &reason);
    let follow_up = follow_up(catalog, eval);
    match failure {
        // Its requests may be what makes the scheduler panic.
        Failure::Panicked => vec![failed, follow_up],
        Failure::Refused(_) => vec![failed, with_requests_of(eval, follow_up)],
        Failure::Conflicts => {
            let blocked = Evaluation {
                status: EvalStatus::Blocked,
                status_description: reason,
                // Any change since then is worth another attempt.
                snapshot_index: eval.modified_at_index,
                ..new_eval(eval.job_id.clone(), eval.priority, EvalTrigger::MaxPlanAttempts)
            };
            // The first plan covers the blocked one. If both had the requests, failed allocations would be retried
            // twice.
            vec![failed, follow_up, with_requests_of(eval, blocked)]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::{JobId, Timestamp};
    use server_core::state::evals::new_eval;

    #[test]
    fn a_failed_evaluation_always_gets_a_follow_up() {
        let eval =
            Evaluation { force_reschedule: true, ..new_eval(JobId::in_default("web"), 50, EvalTrigger::JobRegister) };
        let after = |failure| {
            let evals = after_failure(&Catalog::default(), &eval, &failure).into_iter();
            let summary = |eval: Evaluation| (eval.status, eval.wait_until != Timestamp::NEVER, eval.force_reschedule);
            evals.map(summary).collect::<Vec<_>>()
        };
        use EvalStatus::{Blocked, Failed, Pending};
        assert_eq!(after(Failure::Panicked), [(Failed, false, true), (Pending, true, false)]);
        assert_eq!(after(Failure::Refused(String::new())), [(Failed, false, true), (Pending, true, true)]);
        let overtaken = [(Failed, false, true), (Pending, true, false), (Blocked, false, true)];
        assert_eq!(after(Failure::Conflicts), overtaken);
    }

    #[test]
    fn a_follow_up_does_not_postpone_an_earlier_evaluation() {
        let eval = || new_eval(JobId::in_default("web"), 50, EvalTrigger::JobRegister);
        let wait_until = clock::now().plus(Duration::from_secs(50));
        let evals = vec![Arc::new(Evaluation { wait_until, ..eval() })];
        let catalog = Catalog::from_image(CatalogImage { evals, ..CatalogImage::default() });
        assert_eq!(after_failure(&catalog, &eval(), &Failure::Panicked)[1].wait_until, wait_until);
    }
}
