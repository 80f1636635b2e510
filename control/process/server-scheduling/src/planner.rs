//! The state shared by planning workers: the view, kept up to date with the catalog, and on the leader the broker. A
//! follower has no broker, because the leader tells it what to plan.

use super::eager_plan::WaitingRegistration;
use super::view::View;
use super::{JobKinds, Scheduler};
use broker::{Broker, Capacity, Config, Delivery, EvalOutcome};
use catalog::{Catalog, Change, Row};
use cluster_state::{EvalStatus, Evaluation};
use model::{Allocation, EvalId, Index, Job, JobId, JobKind, NodeId, Timestamp};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use server_core::clock::{self, SteadyClock};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

pub(crate) struct Planner {
    pub(super) scheduler: Arc<Scheduler>,
    /// The clock for delays and deadlines in the broker.
    clock: SteadyClock,
    /// `None` on a follower. If both are locked, the view must be locked first.
    broker: Option<Mutex<Broker>>,
    /// On a follower: nodes with released reservations that have not been reported to the leader yet.
    released: Mutex<BTreeSet<NodeId>>,
    view: RwLock<View>,
    /// The index of the view's catalog.
    seen: AtomicU64,
    /// Whether an operator has paused planning. Evaluations are still accepted, and wait.
    paused: AtomicBool,
    ready: Notify,
    /// Wakes the tasks that deliver evaluations to remote workers.
    remote_ready: Notify,
    /// Whether some remote worker has declined evaluations because of their jobs' type.
    has_selective_remotes: AtomicBool,
    /// Limits the number of concurrent planning threads.
    threads: Arc<Semaphore>,
    /// How many threads that is.
    thread_count: Mutex<usize>,
    pub(super) registrations: Mutex<VecDeque<WaitingRegistration>>,
    /// Held by the one new job that waits for a thread.
    registration_turn: tokio::sync::Mutex<()>,
}

/// Evaluations waiting per thread of the leader above which remote workers are used.
const QUEUE_PER_THREAD: usize = 8;

/// Time within which a started plan is finished.
const PLAN_DURATION_MAX: Duration = Duration::from_secs(1);

/// Permission to plan on a thread; dropping it frees the thread.
pub(super) type ThreadPermit = OwnedSemaphorePermit;

impl Planner {
    pub(super) fn for_leader(scheduler: Arc<Scheduler>, term: u64) -> Self {
        let view = View::of(scheduler.replica.snapshot(), scheduler.compatibility_mode);
        let clock = SteadyClock::start();
        let mut broker = Broker::new(Config::DEFAULT, term, view.catalog.index());
        observe_all(&mut broker, &clock, &view);
        Self::with(scheduler, view, clock, Some(Mutex::new(broker)))
    }

    /// Creates the state for a server that plans on behalf of the leader.
    pub(super) fn for_follower(scheduler: Arc<Scheduler>) -> Self {
        let view = View::of(scheduler.replica.snapshot(), scheduler.compatibility_mode);
        Self::with(scheduler, view, SteadyClock::start(), None)
    }

    fn with(scheduler: Arc<Scheduler>, view: View, clock: SteadyClock, broker: Option<Mutex<Broker>>) -> Self {
        let count = scheduler.threads();
        Self {
            threads: Arc::new(Semaphore::new(count)),
            thread_count: Mutex::new(count),
            registrations: Mutex::default(),
            registration_turn: tokio::sync::Mutex::default(),
            scheduler,
            clock,
            broker,
            released: Mutex::default(),
            seen: AtomicU64::new(view.catalog.index().0),
            paused: AtomicBool::new(view.catalog.cluster().scheduler_settings().is_paused),
            view: RwLock::new(view),
            ready: Notify::new(),
            remote_ready: Notify::new(),
            has_selective_remotes: AtomicBool::new(false),
        }
    }

    /// Updates view and broker to the newest state. May be called by any task that needs it.
    pub(super) async fn sync(self: &Arc<Self>) {
        let planner = Arc::clone(self);
        // Taking the lock waits for plans in progress, which would block a thread of the async runtime.
        if tokio::task::spawn_blocking(move || planner.sync_blocking()).await.is_err() {
            tracing::error!("failed to update the scheduler's view; this is a bug");
        }
    }

    /// Like [`Planner::sync`], but does nothing if the view already includes the state at `index`.
    pub(super) async fn sync_to(self: &Arc<Self>, index: Index) {
        if self.seen.load(Ordering::Acquire) < index.0 {
            self.sync().await;
        }
    }

    /// Releases reserved resources.
    pub(super) async fn release(self: &Arc<Self>, placements: Vec<Arc<Allocation>>) {
        if placements.is_empty() {
            return;
        }
        let nodes: BTreeSet<NodeId> = placements.iter().map(|alloc| alloc.node_id).collect();
        let planner = Arc::clone(self);
        let released = tokio::task::spawn_blocking(move || planner.view_mut().release(&placements));
        if released.await.is_err() {
            tracing::error!("failed to release reserved capacity; this is a bug");
        }
        self.announce_capacity(nodes);
    }

    /// Unblocks evaluations that wait for capacity on these nodes, where reservations were released. A follower leaves
    /// that to the leader, which learns of them with its next response.
    pub(super) fn announce_capacity(self: &Arc<Self>, nodes: BTreeSet<NodeId>) {
        if self.broker.is_none() {
            self.released().extend(nodes);
            return;
        }
        self.wake_blocked(&nodes);
        // Plans made in the meantime found these resources taken. Announce them once more when
        // those plans are done.
        let planner = Arc::clone(self);
        tokio::spawn(async move {
            tokio::time::sleep(PLAN_DURATION_MAX).await;
            planner.wake_blocked(&nodes);
        });
    }

    /// The nodes with released reservations since the last call, for the leader.
    pub(super) fn take_released(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut *self.released())
    }

    fn released(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.released.lock()
    }

    fn wake_blocked(&self, nodes: &BTreeSet<NodeId>) {
        let view = self.view();
        let freed: Vec<Capacity> = nodes.iter().filter_map(|node| view.capacity_of(*node)).collect();
        let Some(mut broker) = self.broker() else { return };
        for capacity in freed {
            broker.reservation_released(capacity);
        }
        if broker.has_ready() {
            self.wake();
        }
    }

    fn sync_blocking(&self) {
        let mut view = self.view_mut();
        let newest = self.scheduler.replica.snapshot();
        let mut broker = self.broker();
        if newest.index() > view.catalog.index() {
            self.follow(&mut view, broker.as_deref_mut(), newest);
            self.seen.store(view.catalog.index().0, Ordering::Release);
            self.paused.store(view.catalog.cluster().scheduler_settings().is_paused, Ordering::Release);
        }
        let Some(broker) = broker.as_mut() else { return };
        broker.tick(self.clock.now());
        if broker.has_ready() {
            self.wake();
        }
    }

    fn follow(&self, view: &mut View, broker: Option<&mut Broker>, newest: Catalog) {
        // A restore replaces the whole state, so the view and the broker start over.
        if newest.restored_at() != view.catalog.restored_at() {
            *view = View::of(newest, self.scheduler.compatibility_mode);
            let Some(broker) = broker else { return };
            *broker = Broker::new(Config::DEFAULT, self.scheduler.replica.status().borrow().term, view.catalog.index());
            observe_all(broker, &self.clock, view);
            return;
        }

        let older = view.catalog.clone();
        let changes = newest.changes_since(&older);
        view.follow(newest, &changes);

        // Tell the broker what may unblock evaluations, and which evaluations have changed.
        let Some(broker) = broker else { return };
        for (name, index) in view.catalog.namespaces().quotas_freed_since(older.namespaces()) {
            broker.quota_changed(name, index);
        }
        let index = view.catalog.index();
        for change in &changes {
            if let Some(capacity) = view.capacity_in(change) {
                broker.capacity_changed(capacity, index);
            }
            match change {
                Change::Evaluation(Row { after: Some(eval), .. }) => observe(broker, &self.clock, view, eval),
                Change::Evaluation(Row { before: Some(eval), .. }) => broker.observe_end(eval.id),
                _ => {}
            }
        }
    }

    pub(super) fn wake(&self) {
        self.ready.notify_one();
        self.remote_ready.notify_one();
        if self.has_selective_remotes.load(Ordering::Acquire) {
            self.remote_ready.notify_waiters();
        }
    }

    /// Waits for a free thread and then for an evaluation to plan on it.
    pub(super) async fn next(&self) -> (Delivery, Option<ThreadPermit>) {
        loop {
            let ready = self.ready.notified();
            let thread = self.thread().await;
            let kinds = self.scheduler.kinds();
            if let Some(delivery) = self.dequeue(|kind| kinds.contains(kind)) {
                return (delivery, thread);
            }
            drop(thread);
            ready.await;
        }
    }

    /// Waits for an evaluation of these `kinds` that this server's own threads would not reach soon, or do not plan.
    pub(super) async fn next_for_remote(&self, kinds: JobKinds) -> Delivery {
        self.has_selective_remotes.fetch_or(kinds != JobKinds::ALL, Ordering::AcqRel);
        loop {
            let ready = self.remote_ready.notified();
            let own = self.scheduler.kinds();
            let has_backlog = self.has_backlog();
            if (has_backlog || own != JobKinds::ALL)
                && let Some(delivery) =
                    self.dequeue(|kind| kinds.contains(kind) && (has_backlog || !own.contains(kind)))
            {
                return delivery;
            }
            ready.await;
        }
    }

    /// Whether remote workers should be used. Another server first has to receive the newest state, so a short queue is
    /// processed faster here.
    fn has_backlog(&self) -> bool {
        let waiting = self.broker().map_or(0, |broker| broker.ready());
        self.threads.available_permits() == 0 && waiting > QUEUE_PER_THREAD * self.scheduler.threads()
    }

    /// Follows a change of how many threads this server plans on. Those that are too many end with their plans.
    pub(crate) fn resize_threads(&self) {
        let mut count = self.thread_count.lock();
        let wanted = self.scheduler.threads();
        self.threads.add_permits(wanted.saturating_sub(*count));
        for _ in wanted..*count {
            let threads = Arc::clone(&self.threads);
            tokio::spawn(async move { threads.acquire_owned().await.map(OwnedSemaphorePermit::forget) });
        }
        *count = wanted;
    }

    /// Waits for a free thread. `None` only if the server is stopping.
    pub(super) async fn thread(&self) -> Option<ThreadPermit> {
        Arc::clone(&self.threads).acquire_owned().await.ok()
    }

    /// Like [`Planner::thread`], for a job that is being registered. Such jobs queue among themselves, so that at most one
    /// batch of them is ahead of an evaluation that replaces failed allocations.
    pub(super) async fn thread_for_registration(&self) -> Option<ThreadPermit> {
        let _turn = self.registration_turn.lock().await;
        self.thread().await
    }

    /// Whether the job may be planned immediately: this server plans, no job of higher priority is
    /// waiting, and nobody else is planning this job.
    pub(super) fn may_plan_eagerly(&self, job: &Job) -> bool {
        let free = |broker: MutexGuard<'_, Broker>| {
            !broker.is_busy_with(&job.id) && broker.next_priority().is_none_or(|next| next <= job.priority)
        };
        let plans = self.scheduler.threads() > 0
            && !self.scheduler.replica.catalog().borrow().cluster().scheduler_settings().is_paused;
        plans && self.scheduler.kinds().contains(job.kind) && self.broker().is_some_and(free)
    }

    fn dequeue(&self, plans: impl Fn(JobKind) -> bool) -> Option<Delivery> {
        if self.paused.load(Ordering::Acquire) {
            return None;
        }

        // The catalog is needed only if the caller declines some kinds of jobs. Anyone may plan a job that is gone.
        let is_selective =
            [JobKind::Service, JobKind::Batch, JobKind::System, JobKind::Sysbatch].map(&plans).contains(&false);
        let catalog = is_selective.then(|| self.scheduler.replica.snapshot());
        let accepts =
            |id: &JobId| catalog.as_ref().and_then(|catalog| catalog.jobs().get(id)).is_none_or(|job| plans(job.kind));

        let mut broker = self.broker()?;
        let delivery = broker.dequeue_if(self.clock.now(), accepts);
        if delivery.is_some() && broker.has_ready() {
            self.wake();
        }
        delivery
    }

    pub(super) fn ack(&self, delivery: &Delivery, done: EvalOutcome) {
        let Some(mut broker) = self.broker() else { return };
        if let Err(stale) = broker.ack(delivery.eval_id, delivery.token, done) {
            tracing::info!(%stale, "ignoring a late acknowledgement");
        }
        if broker.has_ready() {
            self.wake();
        }
    }

    pub(super) fn nack(&self, delivery: &Delivery) {
        let Some(mut broker) = self.broker() else { return };
        // The broker may have given up this delivery already; then there is nothing to requeue.
        let _ = broker.nack(delivery.eval_id, delivery.token, self.clock.now());
    }

    /// Extends the delivery's deadline. Returns whether the delivery is still valid.
    pub(super) fn extend(&self, delivery: &Delivery) -> bool {
        let Some(mut broker) = self.broker() else { return false };
        broker.extend(delivery.eval_id, delivery.token, self.clock.now()).is_ok()
    }

    pub(super) fn failed(&self) -> Vec<Evaluation> {
        let failed: Vec<EvalId> = self.broker().iter().flat_map(|broker| broker.failed().collect::<Vec<_>>()).collect();
        let catalog = self.scheduler.replica.snapshot();
        failed.into_iter().filter_map(|id| catalog.evals().get(id)).map(|eval| Evaluation::clone(eval)).collect()
    }

    pub(super) fn until_next_due(&self) -> Duration {
        let due = self.broker().and_then(|broker| broker.next_due());
        due.map_or(Duration::MAX, |due| due.since(self.clock.now()))
    }

    pub(super) fn seen(&self) -> Index {
        Index(self.seen.load(Ordering::Acquire))
    }

    pub(super) fn view(&self) -> RwLockReadGuard<'_, View> {
        self.view.read()
    }

    pub(super) fn view_mut(&self) -> RwLockWriteGuard<'_, View> {
        self.view.write()
    }

    /// Records how long the scheduler took for a job of this kind; `None` if the job is gone.
    pub(super) fn measure_planning(&self, kind: Option<model::JobKind>, started_at: std::time::Instant) {
        let name = match kind {
            Some(model::JobKind::Service) | None => "nomad.nomad.worker.invoke_scheduler.service",
            Some(model::JobKind::Batch) => "nomad.nomad.worker.invoke_scheduler.batch",
            Some(model::JobKind::System) => "nomad.nomad.worker.invoke_scheduler.system",
            Some(model::JobKind::Sysbatch) => "nomad.nomad.worker.invoke_scheduler.sysbatch",
        };
        self.scheduler.replica.timings().measure(name, started_at);
    }

    pub(super) fn queue_lengths(&self) -> Option<super::QueueLengths> {
        let broker = self.broker()?;
        let counts = broker.counts();
        let ready = broker.ready();
        let pending = counts.waiting.saturating_sub(ready);
        Some(super::QueueLengths { ready, pending, delayed: counts.delayed, outstanding: counts.outstanding })
    }

    fn broker(&self) -> Option<MutexGuard<'_, Broker>> {
        self.broker.as_ref().map(|broker| broker.lock())
    }
}

fn observe_all(broker: &mut Broker, clock: &SteadyClock, view: &View) {
    for eval in view.catalog.evals().iter() {
        observe(broker, clock, view, eval);
    }
}

fn observe(broker: &mut Broker, clock: &SteadyClock, view: &View, eval: &Evaluation) {
    let now = clock.now();
    let interest = || view.interest(eval);
    if eval.status != EvalStatus::Pending || eval.wait_until == Timestamp::NEVER {
        broker.observe(eval, now, interest);
        return;
    }
    // The evaluation has a time of the wall clock, but the broker runs on the steady clock.
    let wait_until = now.plus(broker::remaining_delay(eval, clock::now()));
    broker.observe(&Evaluation { wait_until, ..eval.clone() }, now, interest);
}
