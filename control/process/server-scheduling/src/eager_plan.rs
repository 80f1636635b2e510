//! Eager planning: plans a job while its registration is being proposed. Registration and first plan share one log
//! entry, so submitting a job takes one commit instead of two.
//!
//! The plan is based on the state that the registration will produce, and the catalog checks it like any
//! other. Parts that it rejects, and jobs that are not planned here, are handled by the broker as usual.
//!
//! Registrations that wait for a thread are planned together. They then also reach the log together, and share its writes
//! and messages.

use super::plan_chunks;
use super::planner::Planner;
use cluster_state::{Command, Envelope, Plan};
use model::{Allocation, Job};
use server_core::clock;
use server_core::raft::{COMMAND_BYTES_MAX, PlannedRegistration, RegistrationPlanner};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use wire::outcome::ApplyOutcome;

/// A batch begins no further plan after this time, because evaluations may be waiting for its thread.
const BATCH_TIME_MAX: Duration = Duration::from_millis(5);

pub(super) struct WaitingRegistration {
    envelope: Envelope,
    reply: oneshot::Sender<Option<EagerPlan>>,
}

/// A registration with its plan, and the resources reserved until it has taken effect. Dropping it releases them,
/// because the caller may be gone before the plan is made.
struct EagerPlan {
    envelope: Vec<u8>,
    reserved: Vec<Arc<Allocation>>,
    planner: Arc<Planner>,
}

impl EagerPlan {
    /// Releases what the plan reserved but did not get. If the outcome is unknown everything is
    /// released, and the state will show whether the plan took effect.
    fn finish(mut self, outcome: Option<ApplyOutcome>) {
        if let Some(Ok(applied)) = outcome {
            self.reserved.retain(|alloc| applied.dropped.contains(&alloc.id));
        }
    }
}

impl Drop for EagerPlan {
    fn drop(&mut self) {
        let planner = Arc::clone(&self.planner);
        let reserved = std::mem::take(&mut self.reserved);
        // Without a runtime the server has stopped.
        if let Ok(runtime) = Handle::try_current()
            && !reserved.is_empty()
        {
            runtime.spawn(async move { planner.release(reserved).await });
        }
    }
}

#[tonic::async_trait]
impl RegistrationPlanner for Planner {
    async fn plan_registration(self: Arc<Self>, registration: &Envelope) -> Option<PlannedRegistration> {
        let mut plan = self.plan_eagerly(registration).await?;
        let envelope = std::mem::take(&mut plan.envelope);
        Some(PlannedRegistration { envelope, on_outcome: Box::new(move |outcome| plan.finish(outcome)) })
    }
}

impl Planner {
    /// Plans the job that the command registers. Returns `None` if the command should be proposed
    /// without a plan.
    async fn plan_eagerly(self: &Arc<Self>, envelope: &Envelope) -> Option<EagerPlan> {
        let Command::RegisterJob { job, .. } = envelope.command.split_author().1 else { return None };
        if !self.may_plan_eagerly(job) || count(job) > plan_chunks::CHANGES_MAX as u64 {
            return None;
        }
        let (reply, mut planned) = oneshot::channel();
        self.registrations.lock().push_back(WaitingRegistration { envelope: envelope.clone(), reply });
        loop {
            // Whoever gets a thread plans for the others too.
            let thread = tokio::select! {
                biased;
                plan = &mut planned => return plan.ok().flatten(),
                thread = self.thread_for_registration() => thread,
            };
            if self.registrations.lock().is_empty() {
                drop(thread);
                return planned.await.ok().flatten();
            }
            let planner = Arc::clone(self);
            let batch = tokio::task::spawn_blocking(move || {
                let _thread = thread;
                planner.plan_batch();
            });
            batch.await.ok()?;
        }
    }

    fn plan_batch(self: &Arc<Self>) {
        let began = Instant::now();
        let mut plans = Vec::new();
        while began.elapsed() < BATCH_TIME_MAX {
            let Some(WaitingRegistration { envelope, reply }) = self.registrations.lock().pop_front() else { break };
            if !reply.is_closed() {
                plans.push((reply, self.plan_with(envelope)));
            }
        }
        for (reply, plan) in plans {
            // If the caller has gone, dropping the plan releases its resources.
            let _ = reply.send(plan);
        }
    }

    fn plan_with(self: &Arc<Self>, registration: Envelope) -> Option<EagerPlan> {
        let time = self.scheduler.clock.read();
        let seed = clock::random_seed();
        let plan = {
            let view = self.view();
            let mut next = view.catalog.clone();
            next.apply(next.index().next(), &registration).ok()?;
            let Command::RegisterJob { eval, .. } = registration.command.split_author().1 else { return None };
            // A template itself has no allocations, so there is no evaluation.
            let eval = next.evals().get(eval.id)?;
            let started_at = Instant::now();
            let plan = view.plan_in(&next, eval, time, seed);
            self.measure_planning(next.jobs().get(&eval.job_id).map(|job| job.kind), started_at);
            plan
        };
        // Capacity that is missing in this view may exist in a newer state, so leave such jobs to the broker.
        if plan_chunks::size(&plan) > plan_chunks::CHANGES_MAX
            || plan.follow_up_at.is_some()
            || !plan.failures.is_empty()
        {
            return None;
        }
        let reserved: Vec<_> = plan.placements.iter().cloned().map(Arc::new).collect();
        let envelope = wire::command::encode(&with_plan(registration, plan)?);
        if envelope.len() > COMMAND_BYTES_MAX {
            return None;
        }
        self.view_mut().reserve(&reserved);
        Some(EagerPlan { envelope, reserved, planner: Arc::clone(self) })
    }
}

fn with_plan(registration: Envelope, plan: Plan) -> Option<Envelope> {
    let (author, command) = match registration.command {
        Command::Attributed { author, change } => (Some(author), *change),
        command => (None, command),
    };
    let Command::RegisterJob { job, eval, enforce_index } = command else { return None };
    let command = Command::PlaceJob { job, eval, enforce_index, plan: Box::new(plan_chunks::without_names(plan)) };
    let command = command.attributed_to(author);
    Some(Envelope { feature_level: command.feature_level(), command, ..registration })
}

fn count(job: &Job) -> u64 {
    job.groups.iter().map(|group| u64::from(group.count)).sum()
}
