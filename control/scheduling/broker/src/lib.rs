//! The evaluation broker: decides which evaluation a worker gets next, and redelivers it when the worker does not
//! acknowledge it. It is a state machine without clock or IO: the leader feeds it the replicated state and the workers'
//! acknowledgements, and asks it what to do.
//!
//! ```text
//!  catalog rows ── pending ──> delayed ──due──> waiting (per job, by age) ──head──> ready (by priority, then age)
//!              └── blocked ──> blocked ──capacity──┘        ▲                          │ dequeue: token, deadline
//!                                                           └── nack, deadline ──── outstanding ── ack ──> gone
//!                                                               too often: failed, for the leader to follow up
//! ```
//!
//! The broker is not replicated. Its contents follow from the replicated evaluations and the
//! deliveries in progress, so a new leader starts with an empty broker and feeds it every pending
//! or blocked evaluation; none is lost. Evaluations that blocked on an older state are run once
//! more, because the new leader does not know what capacity was freed in between.
//!
//! Delivery is at least once. The catalog checks every plan, which makes its effect happen only once.

mod blocked;
mod due;
#[cfg(test)]
mod tests;

pub use blocked::{Capacity, Class, Interest};
pub use due::due_jobs;

use blocked::Blocked;
use cluster_state::{EvalStatus, Evaluation};
use model::{EvalId, Index, JobId, Timestamp};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Timeouts and retry limits of the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// An outstanding evaluation without an acknowledgement is redelivered after this time.
    pub ack_timeout: Duration,
    /// Deliveries of one evaluation before it counts as failed.
    pub deliveries_max: u32,
    /// Delay before the second delivery, and before every later one.
    pub redeliver_after: [Duration; 2],
}

/// Identifies one delivery. An acknowledgement with an older token is rejected as [`StaleDelivery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token {
    epoch: u64,
    number: u64,
}

/// An evaluation handed to a worker.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Delivery {
    pub eval_id: EvalId,
    pub job_id: JobId,
    pub token: Token,
    /// Number of this delivery of the evaluation, starting at 1.
    pub attempt: u32,
}

/// The outcome a worker reports for an evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EvalOutcome {
    /// The evaluation was processed; the replicated state has its final status, or will have it soon.
    Completed,
    /// The evaluation was blocked and still is, judged by the state at this index. Nothing was written.
    StillBlocked(Index),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("stale acknowledgement: evaluation {id} was redelivered or has ended")]
pub struct StaleDelivery {
    pub id: EvalId,
}

/// Number of evaluations in each stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Ready for a worker, or waiting for another evaluation of the same job to finish.
    pub waiting: usize,
    pub delayed: usize,
    pub outstanding: usize,
    pub blocked: usize,
    pub failed: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Broker {
    config: Config,
    rows: BTreeMap<EvalId, Row>,
    /// Jobs with waiting or outstanding evaluations.
    jobs: BTreeMap<JobId, Queue>,
    /// The oldest waiting evaluation of every job that has none outstanding.
    ready: BTreeSet<Rank>,
    delayed: BTreeSet<(Timestamp, EvalId)>,
    deadlines: BTreeSet<(Timestamp, EvalId)>,
    blocked: Blocked,
    last_token: Token,
}

/// An evaluation in any stage except blocked.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Row {
    job_id: JobId,
    priority: u8,
    created: Index,
    deliveries: u32,
    /// What the evaluation was last blocked on, in case its next plan leaves it blocked.
    interest: Option<Interest>,
    stage: Stage,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Delayed(Timestamp),
    Waiting,
    /// Delivered to a worker. `update` is the status that the replicated state has reported since.
    Outstanding {
        token: Token,
        deadline: Timestamp,
        update: Option<StatusUpdate>,
    },
    /// Delivered too often; the leader has to write a follow-up evaluation.
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum StatusUpdate {
    Ended,
    Blocked { interest: Interest, seen: Index },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Queue {
    /// Oldest first.
    waiting: BTreeSet<(Index, EvalId)>,
    outstanding: Option<EvalId>,
    /// The job's entry in the broker's `ready` set.
    ready: Option<Rank>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Rank {
    priority: Reverse<u8>,
    created: Index,
    id: EvalId,
}

impl Config {
    /// Nomad's defaults: three deliveries, one minute to acknowledge each, and delays of 1 s and then 20 s.
    pub const DEFAULT: Config = Config {
        ack_timeout: Duration::from_secs(60),
        deliveries_max: 3,
        redeliver_after: [Duration::from_secs(1), Duration::from_secs(20)],
    };

    /// Delay before a failed evaluation's job is evaluated again: one to six minutes, spread by
    /// `seed` so that follow-ups do not all come at once.
    pub fn follow_up_after(seed: u64) -> Duration {
        Duration::from_secs(60 + seed % 300)
    }
}

impl Broker {
    /// Creates an empty broker. `epoch` is the leader's term and keeps its tokens apart from those
    /// of other leaders. `seen` is the state the leader starts from; the broker does not know what
    /// capacity was freed before it.
    pub fn new(config: Config, epoch: u64, seen: Index) -> Self {
        Self {
            config,
            rows: BTreeMap::new(),
            jobs: BTreeMap::new(),
            ready: BTreeSet::new(),
            delayed: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            blocked: Blocked::after(seen),
            last_token: Token { epoch, number: 0 },
        }
    }

    /// Takes in the current replicated status of an evaluation. `interest` is called only if it is blocked.
    pub fn observe(&mut self, eval: &Evaluation, now: Timestamp, interest: impl FnOnce() -> Interest) {
        match eval.status {
            EvalStatus::Pending => self.observe_pending(eval, now),
            EvalStatus::Blocked => self.observe_blocked(eval, interest()),
            EvalStatus::Complete | EvalStatus::Failed | EvalStatus::Canceled => self.observe_end(eval.id),
        }
    }

    /// Records that the evaluation has ended or no longer exists.
    pub fn observe_end(&mut self, id: EvalId) {
        self.blocked.remove(id);
        match self.rows.get_mut(&id).map(|row| &mut row.stage) {
            // Its worker still holds the job, so no other worker may plan for the job until that one acknowledges.
            Some(Stage::Outstanding { update, .. }) => *update = Some(StatusUpdate::Ended),
            Some(_) => drop(self.take(id)),
            None => {}
        }
    }

    /// Wakes the evaluations that wait for `capacity`, which was freed at `index`.
    pub fn capacity_changed(&mut self, capacity: Capacity, index: Index) {
        for (id, woken) in self.blocked.wake(capacity, index) {
            self.insert(id, Row::woken(woken));
        }
    }

    /// Wakes the evaluations that wait for `capacity` after a mere reservation of it was released.
    /// No replicated state records this, so evaluations that block later are not compared with it.
    pub fn reservation_released(&mut self, capacity: Capacity) {
        for (id, woken) in self.blocked.wake_now(capacity) {
            self.insert(id, Row::woken(woken));
        }
    }

    /// Wakes the evaluations that wait for this quota, which may have capacity since `index`.
    pub fn quota_changed(&mut self, name: &str, index: Index) {
        for (id, woken) in self.blocked.wake_for_quota(name, index) {
            self.insert(id, Row::woken(woken));
        }
    }

    /// Hands the next evaluation to a free worker.
    pub fn dequeue(&mut self, now: Timestamp) -> Option<Delivery> {
        self.dequeue_if(now, |_| true)
    }

    /// Like [`Broker::dequeue`], for a worker that plans only some jobs.
    pub fn dequeue_if(&mut self, now: Timestamp, accepts: impl Fn(&JobId) -> bool) -> Option<Delivery> {
        let id = self.ready.iter().find(|rank| self.rows.get(&rank.id).is_some_and(|row| accepts(&row.job_id)))?.id;
        self.last_token.number += 1;
        let token = self.last_token;
        let deadline = now.plus(self.config.ack_timeout);
        let row = self.rows.get_mut(&id)?;
        row.deliveries += 1;
        row.stage = Stage::Outstanding { token, deadline, update: None };
        let delivery = Delivery { eval_id: id, job_id: row.job_id.clone(), token, attempt: row.deliveries };
        let job_id = row.job_id.clone();
        let created = row.created;
        self.deadlines.insert((deadline, id));
        let queue = self.jobs.entry(job_id.clone()).or_default();
        queue.waiting.remove(&(created, id));
        queue.outstanding = Some(id);
        self.rank(&job_id);
        Some(delivery)
    }

    /// Reports that the worker has finished the evaluation.
    pub fn ack(&mut self, id: EvalId, token: Token, outcome: EvalOutcome) -> Result<(), StaleDelivery> {
        let row = self.take_delivery(id, token)?;
        match (row.update().cloned(), outcome, row.interest.clone()) {
            (Some(StatusUpdate::Blocked { interest, seen }), _, _) => self.block(id, &row, interest, seen),
            (None, EvalOutcome::StillBlocked(seen), Some(interest)) => self.block(id, &row, interest, seen),
            _ => {}
        }
        Ok(())
    }

    /// Reports that the worker could not process the evaluation. It is retried after a delay.
    pub fn nack(&mut self, id: EvalId, token: Token, now: Timestamp) -> Result<(), StaleDelivery> {
        let row = self.take_delivery(id, token)?;
        self.requeue(id, row, now);
        Ok(())
    }

    /// Extends the deadline of a delivery that the worker is still processing.
    pub fn extend(&mut self, id: EvalId, token: Token, now: Timestamp) -> Result<(), StaleDelivery> {
        let until = now.plus(self.config.ack_timeout);
        match self.rows.get_mut(&id).map(|row| &mut row.stage) {
            Some(Stage::Outstanding { token: current, deadline, .. }) if *current == token => {
                self.deadlines.remove(&(*deadline, id));
                self.deadlines.insert((until, id));
                *deadline = until;
                Ok(())
            }
            _ => Err(StaleDelivery { id }),
        }
    }

    /// Advances time: delayed evaluations become due, and deliveries past their deadline are requeued.
    pub fn tick(&mut self, now: Timestamp) {
        while let Some((_, id)) = self.delayed.first().copied().filter(|(due, _)| *due <= now) {
            if let Some(row) = self.take(id) {
                self.insert(id, Row { stage: Stage::Waiting, ..row });
            }
        }
        while let Some((_, id)) = self.deadlines.first().copied().filter(|(deadline, _)| *deadline <= now) {
            if let Some(row) = self.take(id) {
                self.requeue(id, row, now);
            }
        }
    }

    /// When [`Broker::tick`] next has something to do.
    pub fn next_due(&self) -> Option<Timestamp> {
        let first = [self.delayed.first(), self.deadlines.first()];
        first.into_iter().flatten().map(|(due, _)| *due).min()
    }

    /// Evaluations that were delivered too often. They stay listed until the replicated state
    /// reports that they have ended.
    pub fn failed(&self) -> impl Iterator<Item = EvalId> {
        self.rows.iter().filter(|(_, row)| row.stage == Stage::Failed).map(|(id, _)| *id)
    }

    pub fn counts(&self) -> Counts {
        let of = |wanted: fn(&Stage) -> bool| self.rows.values().filter(|row| wanted(&row.stage)).count();
        Counts {
            waiting: of(|stage| matches!(stage, Stage::Waiting)),
            delayed: self.delayed.len(),
            outstanding: self.deadlines.len(),
            blocked: self.blocked.len(),
            failed: of(|stage| matches!(stage, Stage::Failed)),
        }
    }

    /// Number of evaluations that can be dequeued right now.
    pub fn ready(&self) -> usize {
        self.ready.len()
    }

    /// Whether [`Broker::dequeue`] would return an evaluation.
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Priority of the evaluation that [`Broker::dequeue`] would return.
    pub fn next_priority(&self) -> Option<u8> {
        self.ready.first().map(|rank| rank.priority.0)
    }

    /// Whether an evaluation of this job is waiting or outstanding.
    pub fn is_busy_with(&self, job_id: &JobId) -> bool {
        self.jobs.contains_key(job_id)
    }

    fn observe_pending(&mut self, eval: &Evaluation, now: Timestamp) {
        self.blocked.remove(eval.id);
        if let Some(row) = self.rows.get_mut(&eval.id) {
            // The row is already in the right stage: a partially applied plan leaves its evaluation pending.
            if let Stage::Outstanding { update, .. } = &mut row.stage {
                *update = None;
            }
            return;
        }
        let is_due = eval.wait_until <= now;
        let stage = if is_due { Stage::Waiting } else { Stage::Delayed(eval.wait_until) };
        self.insert(eval.id, Row::of(eval, stage));
    }

    fn observe_blocked(&mut self, eval: &Evaluation, interest: Interest) {
        let seen = eval.snapshot_index;
        match self.rows.get_mut(&eval.id) {
            Some(Row { stage: Stage::Outstanding { update, .. }, .. }) => {
                *update = Some(StatusUpdate::Blocked { interest, seen });
            }
            // It is still queued, because it was woken or was planned in place of another evaluation of its job.
            Some(row) => row.interest = Some(interest),
            None => self.block(eval.id, &Row::of(eval, Stage::Waiting), interest, seen),
        }
    }

    /// Blocks the evaluation, or wakes it at once if capacity was freed after the state its plan was made from.
    fn block(&mut self, id: EvalId, row: &Row, interest: Interest, seen: Index) {
        let blocked =
            blocked::Row { job_id: row.job_id.clone(), priority: row.priority, created: row.created, interest };
        if let Some(woken) = self.blocked.insert(id, blocked, seen) {
            self.insert(id, Row::woken(woken));
        }
    }

    /// Removes and returns the row if `token` belongs to its newest delivery.
    fn take_delivery(&mut self, id: EvalId, token: Token) -> Result<Row, StaleDelivery> {
        let stage = self.rows.get(&id).map(|row| &row.stage);
        let current = matches!(stage, Some(Stage::Outstanding { token: newest, .. }) if *newest == token);
        let row = if current { self.take(id) } else { None };
        row.ok_or(StaleDelivery { id })
    }

    /// Requeues an evaluation after a failed delivery, or marks it failed after too many.
    fn requeue(&mut self, id: EvalId, row: Row, now: Timestamp) {
        match row.update().cloned() {
            Some(StatusUpdate::Blocked { interest, seen }) => return self.block(id, &row, interest, seen),
            Some(StatusUpdate::Ended) => return,
            None => {}
        }
        let [second, later] = self.config.redeliver_after;
        let stage = match row.deliveries {
            delivered if delivered >= self.config.deliveries_max => Stage::Failed,
            1 => Stage::Delayed(now.plus(second)),
            _ => Stage::Delayed(now.plus(later)),
        };
        self.insert(id, Row { stage, ..row });
    }

    fn insert(&mut self, id: EvalId, row: Row) {
        let job_id = row.job_id.clone();
        match row.stage {
            Stage::Delayed(until) => drop(self.delayed.insert((until, id))),
            Stage::Waiting => drop(self.jobs.entry(job_id.clone()).or_default().waiting.insert((row.created, id))),
            Stage::Outstanding { .. } | Stage::Failed => {}
        }
        self.rows.insert(id, row);
        self.rank(&job_id);
    }

    fn take(&mut self, id: EvalId) -> Option<Row> {
        let row = self.rows.remove(&id)?;
        match &row.stage {
            Stage::Delayed(until) => drop(self.delayed.remove(&(*until, id))),
            Stage::Outstanding { deadline, .. } => drop(self.deadlines.remove(&(*deadline, id))),
            Stage::Waiting | Stage::Failed => {}
        }
        if let Some(queue) = self.jobs.get_mut(&row.job_id) {
            queue.waiting.remove(&(row.created, id));
            queue.outstanding = queue.outstanding.filter(|outstanding| *outstanding != id);
        }
        self.rank(&row.job_id);
        Some(row)
    }

    /// Updates the job's entry in `ready`: its oldest waiting evaluation, at the highest priority
    /// among all that wait.
    fn rank(&mut self, job_id: &JobId) {
        let Some(queue) = self.jobs.get_mut(job_id) else { return };
        let first = queue.waiting.first().filter(|_| queue.outstanding.is_none());
        let rank = first.map(|(created, id)| {
            let waiting = queue.waiting.iter().filter_map(|(_, id)| self.rows.get(id));
            let priority = waiting.map(|row| row.priority).max().unwrap_or_default();
            Rank { priority: Reverse(priority), created: *created, id: *id }
        });
        if queue.ready != rank {
            if let Some(old) = &queue.ready {
                self.ready.remove(old);
            }
            self.ready.extend(rank);
            queue.ready = rank;
        }
        if queue.waiting.is_empty() && queue.outstanding.is_none() {
            self.jobs.remove(job_id);
        }
    }
}

/// The remaining delay of an evaluation, as the broker's clock should be one that nobody sets. It never exceeds the
/// original delay, even if the wall clock was set back.
pub fn remaining_delay(eval: &Evaluation, wall: Timestamp) -> Duration {
    eval.wait_until.since(wall).min(eval.wait_until.since(eval.modified_at))
}

impl Row {
    fn of(eval: &Evaluation, stage: Stage) -> Self {
        let Evaluation { job_id, priority, created_at_index: created, .. } = eval;
        let job_id = job_id.clone();
        let priority = *priority;
        let created = *created;
        Self { job_id, priority, created, deliveries: 0, interest: None, stage }
    }

    fn woken(blocked: blocked::Row) -> Self {
        let blocked::Row { job_id, priority, created, interest } = blocked;
        Self { job_id, priority, created, deliveries: 0, interest: Some(interest), stage: Stage::Waiting }
    }

    fn update(&self) -> Option<&StatusUpdate> {
        match &self.stage {
            Stage::Outstanding { update, .. } => update.as_ref(),
            _ => None,
        }
    }
}
