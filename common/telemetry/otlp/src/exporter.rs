//! A queue in front of a [`Client`], emptied by a thread of its own, so that whoever produces records never waits.

use crate::{Attributes, Batch, Client, Collector, Error, Signal};
use backoff::Backoff;
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};

/// The delays between attempts to reach a collector.
pub const BACKOFF: Backoff = Backoff::between(Duration::from_secs(1), Duration::from_secs(30));

/// What became of the records since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    pub exported: u64,
    pub dropped_queue_full: u64,
    /// Rejected by the collector, or given up after retries.
    pub dropped_failed: u64,
    /// Attempts that failed, including those that were repeated.
    pub failed_requests: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Limits {
    pub queue_records: usize,
    pub batch_records: usize,
    /// How long a batch waits to become full.
    pub linger: Duration,
    pub backoff: Backoff,
    /// How long a batch is retried.
    pub retry_for: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            queue_records: 4096,
            batch_records: 512,
            linger: Duration::from_secs(1),
            backoff: BACKOFF,
            retry_for: Duration::from_secs(60),
        }
    }
}

/// The thread ends when the last clone is dropped. What is queued then is lost, unless it was flushed.
pub struct Exporter<S>(Arc<Owner<S>>);

struct Owner<S>(Arc<Shared<S>>);

struct Shared<S> {
    limits: Limits,
    state: Mutex<State<S>>,
    /// Wakes the thread.
    work: Condvar,
    /// Wakes those who flush.
    progress: Condvar,
}

struct State<S> {
    queue: VecDeque<S>,
    /// How many records have entered the queue.
    enqueued: u64,
    /// Up to this value of `enqueued`, records do not wait for a full batch.
    flush_until: u64,
    counters: Counters,
    last_error: Option<String>,
    is_closed: bool,
}

impl<S: Signal> Exporter<S> {
    /// `resource` describes the producer of all records.
    pub fn start(collector: Collector, resource: Attributes) -> Result<Self, Error> {
        Self::with_limits(collector, resource, Limits::default())
    }

    pub(crate) fn with_limits(collector: Collector, resource: Attributes, limits: Limits) -> Result<Self, Error> {
        let client = Client::new(collector)?;
        let state = State {
            queue: VecDeque::new(),
            enqueued: 0,
            flush_until: 0,
            counters: Counters::default(),
            last_error: None,
            is_closed: false,
        };
        let shared =
            Arc::new(Shared { limits, state: Mutex::new(state), work: Condvar::new(), progress: Condvar::new() });
        let runtime = Builder::new_current_thread().enable_all().build().map_err(Error::Start)?;
        let worker = Worker { shared: Arc::clone(&shared), client, runtime, resource };
        std::thread::Builder::new().name("otlp".to_owned()).spawn(|| worker.run()).map_err(Error::Start)?;
        Ok(Self(Arc::new(Owner(shared))))
    }

    /// Queues a record, or drops and counts it if the queue is full.
    pub fn send(&self, record: S) {
        let shared = self.shared();
        let mut state = shared.state.lock();
        if state.queue.len() >= shared.limits.queue_records {
            state.counters.dropped_queue_full += 1;
            return;
        }
        state.queue.push_back(record);
        state.enqueued += 1;
        if state.queue.len() == 1 || state.queue.len() == shared.limits.batch_records {
            shared.work.notify_one();
        }
    }

    /// Blocks until the records that are queued now are exported or dropped. Returns `false` if `limit` passes first.
    pub fn flush(&self, limit: Duration) -> bool {
        let shared = self.shared();
        let mut state = shared.state.lock();
        let until = state.enqueued;
        state.flush_until = until;
        shared.work.notify_one();
        shared.progress.wait_while_for(&mut state, |state| state.finished() < until, limit);
        state.finished() >= until
    }

    pub fn counters(&self) -> Counters {
        self.shared().state.lock().counters
    }

    /// Why the latest attempt failed; `None` if it did not.
    pub fn last_error(&self) -> Option<String> {
        self.shared().state.lock().last_error.clone()
    }

    fn shared(&self) -> &Shared<S> {
        &self.0.0
    }
}

impl<S> Clone for Exporter<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S> Drop for Owner<S> {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.0.work.notify_one();
    }
}

impl<S> State<S> {
    /// How many of the enqueued records are exported or dropped.
    fn finished(&self) -> u64 {
        self.counters.exported + self.counters.dropped_failed
    }
}

struct Worker<S> {
    shared: Arc<Shared<S>>,
    client: Client,
    runtime: Runtime,
    resource: Attributes,
}

impl<S: Signal> Worker<S> {
    fn run(mut self) {
        while let Some(records) = self.next_records() {
            let batch = Batch::new([(self.resource.clone(), records)]);
            let lost = self.deliver(&batch);
            let mut state = self.shared.state.lock();
            state.counters.exported += batch.records - lost;
            state.counters.dropped_failed += lost;
            self.shared.progress.notify_all();
        }
    }

    /// Waits for the next batch; `None` when the exporter is gone.
    fn next_records(&self) -> Option<Vec<S>> {
        let Shared { limits, state, work, .. } = &*self.shared;
        let mut state = state.lock();
        work.wait_while(&mut state, |state| state.queue.is_empty() && !state.is_closed);
        let may_linger = |state: &mut State<S>| {
            state.queue.len() < limits.batch_records && state.flush_until <= state.finished() && !state.is_closed
        };
        work.wait_while_for(&mut state, may_linger, limits.linger);
        let count = state.queue.len().min(limits.batch_records);
        (!state.is_closed).then(|| state.queue.drain(..count).collect())
    }

    /// Returns how many of the records are lost.
    fn deliver(&mut self, batch: &Batch<S>) -> u64 {
        let Limits { mut backoff, retry_for, .. } = self.shared.limits.clone();
        let give_up_at = Instant::now() + retry_for;
        loop {
            let error = match self.runtime.block_on(self.client.export(batch)) {
                Ok(accepted) => {
                    let rejected = accepted.rejected;
                    let message = accepted.message;
                    self.report(
                        (rejected > 0).then(|| format!("the collector rejected {rejected} records: {message}")),
                    );
                    return rejected;
                }
                Err(error) => error,
            };
            self.report(Some(error.to_string()));
            let mut state = self.shared.state.lock();
            state.counters.failed_requests += 1;
            if !error.is_retryable() {
                return batch.records;
            }
            // Also after the last attempt: the next batch goes to the same collector.
            self.shared.work.wait_while_for(
                &mut state,
                |state| !state.is_closed,
                backoff.next_jittered_delay(error.retry_after()),
            );
            if state.is_closed || Instant::now() >= give_up_at {
                return batch.records;
            }
        }
    }

    /// Records how an attempt ended. Only the first of a series of failures is logged.
    fn report(&self, error: Option<String>) {
        let previous = std::mem::replace(&mut self.shared.state.lock().last_error, error.clone());
        if let (None, Some(error)) = (previous, error) {
            tracing::warn!(%error, path = S::PATH, "failed to export to the OTLP collector");
        }
    }
}
