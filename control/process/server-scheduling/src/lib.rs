//! Scheduling on the leader: turns evaluations into plans and plans into commands. This is the
//! shell around `broker` and `scheduler`.
//!
//! ```text
//!   catalog ──what changed──> Planner:  broker (who is next) + view (nodes and what they hold, plans in flight included)
//!                               │ delivery                      ▲ provisional placements
//!                               ▼                               │
//!                             workers ── plan on a thread of its own ──> ApplyPlan, in chunks ─Raft──> catalog
//! ```
//!
//! A new job is registered together with its first plan if possible (`eager_plan`), and then never
//! reaches the broker.
//!
//! Workers plan concurrently from views that may be outdated, on other servers as well if the
//! leader's threads are busy. The catalog makes the final decision: it applies plans in log order
//! and checks every part against the newest state. So plans can be proposed without waiting for
//! earlier ones. Whatever no longer fits is left out, and the worker plans it again.

pub mod autoscaling;
pub mod child_jobs;
mod eager_plan;
mod job_kinds;
mod plan_chunks;
mod planner;
pub mod rebalance;
pub mod remote_workers;
mod restore_preview;
mod view;
mod worker;

pub use cron_schedule::{CronSchedule, ScheduleError, next_launch};
pub use job_kinds::{JobKinds, UnknownScheduler};
pub use restore_preview::{RestoreChange, RestorePreview, preview_restore};
pub use view::{explain, state_of};

use catalog::Catalog;
use cluster_state::{Command, EvalStatus, EvalTrigger, Evaluation, Table};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use planner::Planner;
use server_core::clock::{self, WallClock};
use server_core::housekeeping;
use server_core::raft::Replica;
use server_core::state::evals::new_eval;
use server_core::state::watch::Topic;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Number of evaluations processed concurrently. Most of them wait for the log, and only few are being planned.
const WORKERS: usize = 64;
/// Tables whose changes affect plans or require new ones.
const WATCHED: [Table; 7] =
    [Table::Cluster, Table::Nodes, Table::Jobs, Table::Allocs, Table::Evals, Table::Deployments, Table::Volumes];
/// Longest wait without checking the clock.
const SLEEP_MAX: Duration = Duration::from_secs(5);
/// Interval for handling evaluations that were delivered too often.
const FAILED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// This server's part in scheduling. It outlives terms, unlike the planner that it starts in each.
pub struct Scheduler {
    replica: Arc<Replica>,
    clock: Arc<WallClock>,
    /// Number of evaluations planned concurrently on this server.
    threads: watch::Sender<usize>,
    kinds: watch::Sender<JobKinds>,
    compatibility_mode: bool,
    /// Alive while this server leads.
    planner: Mutex<Weak<Planner>>,
}

/// Numbers of evaluations in the broker.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueLengths {
    /// Waiting for a worker.
    pub ready: usize,
    /// Waiting for another evaluation of the same job.
    pub pending: usize,
    pub delayed: usize,
    /// Being planned.
    pub outstanding: usize,
}

impl Scheduler {
    pub fn new(replica: Arc<Replica>, clock: Arc<WallClock>, threads: usize, kinds: JobKinds) -> Self {
        let threads = watch::Sender::new(threads);
        let kinds = watch::Sender::new(kinds);
        Self { replica, clock, threads, kinds, compatibility_mode: false, planner: Mutex::default() }
    }

    pub fn with_compatibility_mode(self, compatibility_mode: bool) -> Self {
        Self { compatibility_mode, ..self }
    }

    /// The types of jobs that this server plans.
    pub fn kinds(&self) -> JobKinds {
        *self.kinds.borrow()
    }

    pub fn set_kinds(&self, kinds: JobKinds) {
        self.kinds.send_replace(kinds);
        if let Some(planner) = self.planner() {
            planner.wake();
        }
    }

    /// Number of evaluations planned concurrently on this server.
    pub fn threads(&self) -> usize {
        *self.threads.borrow()
    }

    pub fn set_threads(&self, threads: usize) {
        self.threads.send_replace(threads);
        if let Some(planner) = self.planner() {
            planner.resize_threads();
        }
    }

    /// `None` unless this server leads.
    pub fn queue_lengths(&self) -> Option<QueueLengths> {
        self.planner()?.queue_lengths()
    }

    fn planner(&self) -> Option<Arc<Planner>> {
        self.planner.lock().upgrade()
    }

    fn set_planner(&self, planner: &Arc<Planner>) {
        let weak = Arc::downgrade(planner);
        *self.planner.lock() = weak.clone();
        self.replica.set_registration_planner(weak);
        // The number may have changed while the planner was created.
        planner.resize_threads();
    }
}

/// Runs the scheduling tasks. Never returns while this server leads, and must be aborted
/// afterwards. `term` is the term in which it leads.
pub fn run(scheduler: Arc<Scheduler>, term: u64) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let opened = Arc::clone(&scheduler);
        let Ok(planner) = tokio::task::spawn_blocking(move || Arc::new(Planner::for_leader(opened, term))).await else {
            return;
        };
        scheduler.set_planner(&planner);
        let mut workers = JoinSet::new();
        let new_worker = || housekeeping::scope(worker::work(Arc::clone(&planner)));
        for _ in 0..WORKERS {
            workers.spawn(new_worker());
        }
        let changes = scheduler.replica.watches().subscribe(WATCHED.map(Topic::Table).to_vec());
        let mut followed_up = Instant::now();
        loop {
            planner.sync().await;
            if followed_up.elapsed() >= FAILED_CHECK_INTERVAL {
                follow_up_failed(&scheduler, &planner).await;
                followed_up = Instant::now();
            }
            tokio::select! {
                () = changes.changed() => {}
                // The broker redelivers what it was working on.
                Some(_) = workers.join_next() => {
                    tracing::error!("a scheduler worker exited unexpectedly; restarting it. This is a bug");
                    workers.spawn(new_worker());
                }
                () = tokio::time::sleep(planner.until_next_due().min(SLEEP_MAX)) => {}
            }
        }
    })
}

/// Marks evaluations that were delivered too often as failed, and evaluates their jobs again some
/// minutes later.
async fn follow_up_failed(scheduler: &Scheduler, planner: &Planner) {
    let failed = planner.failed();
    if failed.is_empty() {
        return;
    }
    let catalog = scheduler.replica.snapshot();
    let evals = failed.iter().flat_map(|eval| {
        [mark_failed(eval, "evaluation reached the delivery limit"), with_requests_of(eval, follow_up(&catalog, eval))]
    });
    if let Err(error) = scheduler.replica.propose(Command::UpsertEvals(evals.collect())).await {
        tracing::warn!(%error, "failed to create follow-ups for failed evaluations; will retry");
    }
}

/// Another evaluation of the job some minutes later. It replaces one that waits already, and so comes no later than
/// that.
fn follow_up(catalog: &Catalog, eval: &Evaluation) -> Evaluation {
    let now = clock::now();
    let waits = |other: &&Arc<Evaluation>| other.status == EvalStatus::Pending && other.wait_until > now;
    let waiting = catalog.evals().of_job(&eval.job_id).filter(waits).map(|other| other.wait_until);
    let wait_until = waiting.fold(now.plus(broker::Config::follow_up_after(clock::random_seed())), Ord::min);
    let next = new_eval(eval.job_id.clone(), eval.priority, EvalTrigger::FailedFollowUp);
    Evaluation { wait_until, previous: Some(eval.id), ..next }
}

/// The next evaluation, with the failed one's requests, which no plan has carried out.
fn with_requests_of(failed: &Evaluation, next: Evaluation) -> Evaluation {
    Evaluation { force_reschedule: failed.force_reschedule, rebalance_allocs: failed.rebalance_allocs.clone(), ..next }
}

fn mark_failed(eval: &Evaluation, reason: &str) -> Evaluation {
    tracing::error!(eval = %eval.id, job = %eval.job_id, reason, "evaluation failed");
    let status = EvalStatus::Failed;
    let status_description = reason.to_owned();
    Evaluation { status, status_description, modified_at: clock::now(), ..eval.clone() }
}
