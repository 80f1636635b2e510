//! The leader follows each linked region's stream of exports, and writes what it brings to the log.

use super::{Lease, RegionError, Regions, when_removed};
use cluster_state::{Command, Table};
use consensus::Role;
use exports::{Importer, Pace, Violation, limits};
use futures::FutureExt;
use model::LinkId;
use server_core::state::watch::Topic;
use server_core::util::KeyedTasks;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status, Streaming};
use wire::pb;
use wire::pb::exports_client::ExportsClient;

/// The name under which `region list` shows problems.
const PART: &str = "imports";
/// How long a region may be without a stream before failover prefers others. A change of its leader takes less.
const GRACE: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The pause for a region that has no exports in its release, or has sent what it must not.
const REFUSED_DELAY: Duration = Duration::from_secs(15);
/// How often a quiet stream's state is compared with the catalog, to which a former leader may have written late.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How many waiting updates are merged into one round.
const MERGED_MAX: usize = 64;

#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Call(#[from] RegionError),
    #[error("the stream has ended")]
    Ended,
    #[error("{0}")]
    Refused(#[from] Violation),
    #[error("it sends a message that is invalid or too large")]
    Malformed,
}

struct Stream {
    updates: Streaming<pb::ExportUpdate>,
    importer: Importer,
    _lease: Lease,
}

/// Outlives streams, so that a region gains nothing by ending them.
struct Budget {
    pace: Pace,
    started: Instant,
}

impl Regions {
    pub(crate) async fn import_services(self: Arc<Self>) {
        let mut status = self.replica.status().clone();
        while status.wait_for(|status| status.role == Role::Leader).await.is_ok() {
            let deposed = async {
                let _ = status.wait_for(|status| status.role != Role::Leader).await;
            };
            tokio::select! {
                () = deposed => {}
                () = Arc::clone(&self).follow_links() => {}
            }

            // Only the leader follows the streams, so the problems that this server has reported are out of date.
            for link in self.replica.snapshot().regions().links() {
                self.report(link.id, PART, None);
            }
        }
    }

    async fn follow_links(self: Arc<Self>) {
        let changes = self.replica.watches().subscribe(vec![Topic::Table(Table::Cluster)]);
        let mut tasks = KeyedTasks::default();

        // The exports are compared with the catalog, which must first have everything that earlier leaders committed.
        while self.replica.read_barrier().await.is_err() {
            sleep(RETRY_DELAY).await;
        }

        loop {
            let catalog = self.replica.snapshot();
            for link in catalog.regions().links() {
                tasks.run(link.id, Arc::clone(&self).follow_until_removed(link.id));
            }
            drop(catalog);
            changes.changed().await;
        }
    }

    async fn follow_until_removed(self: Arc<Self>, id: LinkId) {
        tokio::select! {
            () = self.follow(id) => {}
            () = when_removed(Arc::clone(&self.replica), id) => {}
        }
    }

    /// Opens one stream after the other.
    async fn follow(&self, id: LinkId) {
        let mut budget = Budget { pace: Pace::default(), started: Instant::now() };
        let mut silent_since = Instant::now();
        loop {
            let error = match self.within_grace(id, silent_since, self.open(id, &mut budget)).await {
                Ok(stream) => {
                    let error = self.read(id, stream, &mut budget).await;
                    silent_since = Instant::now();
                    error
                }
                Err(error) => error,
            };

            // The region's grace also runs during the pause before the next attempt.
            tracing::debug!(link = %id, %error, "failed to follow a region's exports; will retry");
            let delay = match error {
                StreamError::Call(RegionError::Unsupported(_)) => REFUSED_DELAY,
                StreamError::Call(_) | StreamError::Ended => RETRY_DELAY,
                StreamError::Refused(_) | StreamError::Malformed => {
                    self.report(
                        id,
                        PART,
                        Some(format!("its exports are refused, and the last good ones kept: {error}")),
                    );
                    REFUSED_DELAY
                }
            };
            self.within_grace(id, silent_since, sleep(delay)).await;
        }
    }

    /// Marks the region as unreachable if its grace ends before `work` does.
    async fn within_grace<T>(&self, id: LinkId, silent_since: Instant, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if let Ok(done) = timeout_at(silent_since + GRACE, &mut work).await {
            return done;
        }
        let change = Importer::mark_unreachable(&self.replica.snapshot(), id);
        if let Some(change) = change
            && let Err(error) = self.replica.propose(Command::ChangeImports(Box::new(change))).await
        {
            tracing::warn!(link = %id, %error, "failed to mark a region's imports as outdated; will retry");
        }
        work.await
    }

    /// Returns once the stream has brought the region's whole state.
    async fn open(&self, id: LinkId, budget: &mut Budget) -> Result<Stream, StreamError> {
        let link = self.replica.snapshot().regions().link(id).cloned().ok_or(StreamError::Ended)?;
        let call = |channel| async move {
            let mut client = ExportsClient::new(channel).max_decoding_message_size(limits::MESSAGE_BYTES_MAX);
            client.watch(pb::WatchExportsRequest {}).await
        };
        let (updates, lease) = self.call(&link, call).await?;
        let mut stream = Stream { updates, importer: Importer::new(&link, self.name()), _lease: lease };
        while !stream.importer.is_synced() {
            let message = stream.updates.message().await;
            budget.spend(stream.receive(message)?).await;
        }
        Ok(stream)
    }

    async fn read(&self, id: LinkId, mut stream: Stream, budget: &mut Budget) -> StreamError {
        let mut bytes = 0;
        loop {
            self.store(&stream.importer).await;

            // Charge the last round to the region's budget, and pause if the budget is exceeded.
            let throttled = || "its exports change too fast, so they arrive late".to_owned();
            let problem = stream.importer.problem(&self.replica.snapshot());
            let wait = budget.pace.charge(budget.started.elapsed(), bytes);
            self.report(
                id,
                PART,
                problem.or_else(|| budget.pace.is_throttled(budget.started.elapsed()).then(throttled)),
            );
            if !wait.is_zero() {
                sleep(wait).await;
            }

            // A timeout is not an error: it only causes another comparison with the catalog.
            bytes = match timeout(RECHECK_INTERVAL, stream.next_round()).await {
                Ok(Ok(bytes)) => bytes,
                Ok(Err(error)) => return error,
                Err(_) => 0,
            };
        }
    }

    async fn store(&self, importer: &Importer) {
        loop {
            let Some(change) = importer.next_change(&self.replica.snapshot()) else { return };
            if let Err(error) = self.replica.propose(Command::ChangeImports(Box::new(change))).await {
                tracing::warn!(%error, "failed to store a region's exports; will retry");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

impl Stream {
    /// Waits for an update, and also takes those that have arrived behind it. Returns their size. It can be cancelled.
    async fn next_round(&mut self) -> Result<usize, StreamError> {
        let first = self.updates.message().await;
        let mut bytes = self.receive(first)?;
        for _ in 1..MERGED_MAX {
            if bytes >= limits::BATCH_BYTES {
                break;
            }
            let Some(message) = self.updates.message().now_or_never() else { break };
            bytes += self.receive(message)?;
        }
        Ok(bytes)
    }

    fn receive(&mut self, message: Result<Option<pb::ExportUpdate>, Status>) -> Result<usize, StreamError> {
        let update = match message {
            Ok(Some(update)) => wire::exports::decode(update).map_err(|_| StreamError::Malformed)?,
            // This is how tonic reports a message above the limit.
            Err(status) if status.code() == Code::OutOfRange => return Err(StreamError::Malformed),
            Ok(None) | Err(_) => return Err(StreamError::Ended),
        };
        let bytes = limits::update_bytes(&update);
        self.importer.receive(update)?;
        Ok(bytes)
    }
}

impl Budget {
    async fn spend(&mut self, bytes: usize) {
        let wait = self.pace.charge(self.started.elapsed(), bytes);
        if !wait.is_zero() {
            sleep(wait).await;
        }
    }
}
