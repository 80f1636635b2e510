//! The cluster's traffic metrics, outside Raft. The `traffic` crate decides; this gives it a thread and the time.
//!
//! ```text
//! agents' reports (leader) ──┐
//! mirror (other servers) ────┼──> store thread ──snapshot──> queries, and other servers' mirrors
//! flushes and compactions ───┘
//! ```

mod directory;
mod mirror;
mod store_thread;

use directory::CatalogDirectory;
use futures::future::BoxFuture;
use model::NodeId;
use parking_lot::Mutex;
use server_core::clock;
use server_core::raft::Replica;
use server_core::util::KeyedLimit;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use store_thread::{StoreThread, run_in_background};
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::time::{MissedTickBehavior, interval};
use traffic::{FLUSH_INTERVAL, Limits, Pacer, Snapshot, Store, View};
use wire::pb;

/// How much memory reports may take while they wait for the store's thread.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// What a waiting report takes besides its own bytes.
const QUEUE_ENTRY_BYTES: usize = 2 << 10;
const QUEUED_PER_NODE_MAX: usize = 2;
const QUERIES_MAX: usize = 2;

pub struct Traffic {
    replica: Arc<Replica>,
    store: StoreThread,
    snapshot: Mutex<Snapshot>,
    pacer: Mutex<Pacer>,
    queue_bytes: Arc<Semaphore>,
    queued: KeyedLimit<NodeId>,
    queries: Arc<Semaphore>,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    accepted: AtomicU64,
    refused: AtomicU64,
}

/// The reports that this server has got since its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReportCounts {
    pub accepted: u64,
    /// Those that were invalid, or came too often or while the queue was full.
    pub refused: u64,
}

#[derive(Debug, Error)]
pub enum ReportError {
    #[error("this server is not the leader; send traffic reports to the leader")]
    NotLeader,
    #[error("too many traffic reports from this node; send one every 5s")]
    TooFrequent,
    #[error("the server is too busy to take this traffic report")]
    Busy,
}

impl Traffic {
    pub fn new(replica: Arc<Replica>) -> Self {
        let store = Store::new(Limits::default(), clock::random_seed());
        Self {
            replica,
            snapshot: Mutex::new(store.snapshot()),
            store: StoreThread::new(store),
            pacer: Mutex::default(),
            queue_bytes: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)),
            queued: KeyedLimit::new(QUEUED_PER_NODE_MAX),
            queries: Arc::new(Semaphore::new(QUERIES_MAX)),
            counts: Arc::default(),
        }
    }

    /// The metrics as they are now. Anything but a small query belongs in [`Traffic::query`].
    pub fn view(&self) -> View {
        View::new(self.snapshot(), clock::now())
    }

    /// Runs a query off the async workers. Only a few run at a time.
    pub async fn query<T: Send + 'static>(&self, query: impl FnOnce(View) -> T + Send + 'static) -> T {
        let permit = Arc::clone(&self.queries).acquire_owned().await;
        let view = self.view();
        let result = tokio::task::spawn_blocking(move || {
            let _held = permit;
            query(view)
        });
        match result.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and is about to drop the caller too.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    pub fn report_counts(&self) -> ReportCounts {
        let Counts { accepted, refused } = &*self.counts;
        ReportCounts { accepted: accepted.load(Ordering::Relaxed), refused: refused.load(Ordering::Relaxed) }
    }

    /// Queues a node's report. It is decoded on the store's thread, so an invalid one is only counted.
    pub fn on_report(&self, node: NodeId, message: pb::TrafficReport) -> Result<(), ReportError> {
        if !self.replica.is_leader() {
            return Err(ReportError::NotLeader);
        }
        let queued = self.queue(node, message);
        if queued.is_err() {
            self.counts.refused.fetch_add(1, Ordering::Relaxed);
        }
        queued
    }

    fn queue(&self, node: NodeId, message: pb::TrafficReport) -> Result<(), ReportError> {
        let step = self.pacer.lock().admit(node, clock::now()).ok_or(ReportError::TooFrequent)?;
        let bytes = u32::try_from(QUEUE_ENTRY_BYTES + message.flows.len() + message.usage.len()).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.queue_bytes).try_acquire_many_owned(bytes).ok();
        let permits = room.zip(self.queued.try_acquire(node)).ok_or(ReportError::Busy)?;
        let directory = CatalogDirectory(self.replica.snapshot());
        let counts = Arc::clone(&self.counts);
        self.store.send(move |store| {
            let _held = permits;
            match wire::traffic::decode_report(&message) {
                Ok(report) => {
                    store.ingest(node, step, &report, &directory);
                    counts.accepted.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => {
                    tracing::debug!(%node, %error, "refused an invalid traffic report");
                    counts.refused.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        Ok(())
    }

    /// Runs the store until the server stops.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let result = tokio::select! {
                result = self.store.run() => result,
                result = self.compact_when_due() => result,
                () = self.flush_periodically() => Ok(()),
                () = mirror::run(&self) => Ok(()),
            };
            if let Err(error) = result {
                tracing::error!(%error, "the traffic store has stopped; restart this server to get traffic metrics again");
            }
        })
    }

    fn snapshot(&self) -> Snapshot {
        self.snapshot.lock().clone()
    }

    /// Changes the store, and shows the result to queries.
    async fn update<T: Send + 'static>(&self, change: impl FnOnce(&mut Store) -> T + Send + 'static) -> T {
        let (result, snapshot) = self.store.call(|store| (change(store), store.snapshot())).await;
        // The old snapshot may hold the last reference to megabytes, which are freed after the lock is.
        let _old = std::mem::replace(&mut *self.snapshot.lock(), snapshot);
        result
    }

    async fn flush_periodically(&self) {
        let mut ticks = interval(FLUSH_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let now = clock::now();
            let is_leader = self.replica.is_leader();
            self.pacer.lock().expire(now);
            self.update(move |store| {
                if is_leader {
                    store.mark_collecting(now);
                }
                store.flush(now);
            })
            .await;
        }
    }

    async fn compact_when_due(&self) -> std::io::Result<()> {
        loop {
            tokio::time::sleep(FLUSH_INTERVAL).await;
            if let Some(compaction) = self.store.call(|store| store.next_compaction(clock::now())).await {
                let block = run_in_background("traffic-compact", move || compaction.run()).await?;
                self.store.send(move |store| store.install(block));
            }
        }
    }
}
