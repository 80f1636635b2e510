//! Scheduled snapshots, which the leader saves to a [`SnapshotStore`].
//!
//! The schedule follows from the names of the files, so a new leader continues it. Names contain the seal key's
//! fingerprint, so a cluster does not see the snapshots of an unrelated one. For restored ones, see [`super::ownership`].

use super::file::SnapshotFile;
use super::name::SnapshotName;
use super::ownership::Ownership;
use super::store::{SnapshotStore, StoreError};
use crate::clock;
use crate::raft::Replica;
use crate::stats::duties::DutyStats;
use cloud::AwsClient;
use futures::future::BoxFuture;
use model::Timestamp;
use nomad_api::{StoreState, StoresRequest};
use pki::SealKey;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

const RETRY_FIRST: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct SnapshotSchedule {
    pub store: SnapshotStore,
    pub interval: Duration,
    /// How many snapshots are kept.
    pub retain: usize,
}

impl SnapshotSchedule {
    pub fn new(client: &AwsClient, settings: &config::Snapshots) -> Self {
        let store = SnapshotStore::new(client, &settings.destination);
        Self { store, interval: settings.interval, retain: settings.retain }
    }
}

/// Saves this server's state according to a schedule.
pub struct SnapshotSaver {
    replica: Arc<Replica>,
    seal: SealKey,
    schedule: SnapshotSchedule,
    ownership: Ownership,
    stats: Arc<DutyStats>,
}

impl SnapshotSaver {
    pub fn new(
        replica: Arc<Replica>,
        seal: SealKey,
        schedule: SnapshotSchedule,
        data_dir: &Path,
        stats: Arc<DutyStats>,
    ) -> Self {
        let ownership = Ownership {
            store: schedule.store.clone(),
            seal: seal.fingerprint(),
            record: data_dir.join("snapshot-store"),
        };
        Self { replica, seal, schedule, ownership, stats }
    }

    pub fn destination(&self) -> String {
        self.schedule.store.to_string()
    }

    /// Finds out who owns the store, and takes it if the request says so.
    pub async fn review_store(&self, request: &StoresRequest) -> Result<StoreState, StoreError> {
        let catalog = self.replica.snapshot();
        let state = self.ownership.state(&catalog).await?;
        if !request.takes(state) {
            return Ok(state);
        }
        self.ownership.take(&catalog).await.map(|()| StoreState::Own)
    }

    async fn require_ownership(&self) -> Result<(), StoreError> {
        let state = self.review_store(&StoresRequest::default()).await?;
        match state.problem() {
            Some(problem) => Err(self.schedule.store.failed("write", format_args!("the store {problem}"))),
            None if state == StoreState::New => self.ownership.take(&self.replica.snapshot()).await,
            None => Ok(()),
        }
    }

    /// Saves snapshots when they are due. Runs while this server leads.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.replica.when_initialized().await;
            let mut retry = RETRY_FIRST;
            loop {
                match self.save_next().await {
                    Ok(()) => retry = RETRY_FIRST,
                    Err(error) => {
                        self.stats.snapshot_failures.fetch_add(1, Ordering::Relaxed);
                        tracing::warn!(%error, "scheduled snapshot failed; will retry");
                        sleep(retry.min(self.schedule.interval)).await;
                        retry = RETRY_MAX.min(retry * 2);
                    }
                }
            }
        })
    }

    async fn save_next(&self) -> Result<(), StoreError> {
        let store = &self.schedule.store;
        let seal = self.seal.fingerprint();
        // Another cluster's snapshots must not count as this one's successes.
        self.require_ownership().await?;
        let now = clock::now();
        if let Some(newest) = store.list(&seal).await?.iter().rfind(|name| name.saved_at <= now) {
            self.record_saved(newest);
        }
        let saved_at = Timestamp::from_secs(self.stats.snapshot_saved_at.load(Ordering::Relaxed));
        sleep(self.schedule.interval.saturating_sub(now.since(saved_at))).await;
        let saved = self.save().await?;
        for old in crate::snapshot::name::expired(&store.list(&seal).await?, &saved, self.schedule.retain) {
            store.delete(old).await?;
        }
        Ok(())
    }

    /// Saves the state as this server has it.
    pub fn save(&self) -> BoxFuture<'_, Result<SnapshotName, StoreError>> {
        Box::pin(async move {
            self.require_ownership().await?;
            let store = &self.schedule.store;
            let taken = take_snapshot(&self.replica, &self.seal).await;
            let (name, file) = taken.map_err(|error| store.failed("write", error))?;
            let bytes = file.bytes();
            store.put(&name, file).await?;
            self.record_saved(&name);
            tracing::info!(%store, %name, bytes, "saved a snapshot");
            Ok(name)
        })
    }

    fn record_saved(&self, name: &SnapshotName) {
        let seconds = name.saved_at.since(Timestamp(0)).as_secs();
        self.stats.snapshot_saved_at.fetch_max(seconds, Ordering::Relaxed);
    }
}

pub(super) async fn take_snapshot(replica: &Replica, seal: &SealKey) -> io::Result<(SnapshotName, SnapshotFile)> {
    let catalog = replica.snapshot();
    let seal = seal.clone();
    let now = clock::now();
    let term = replica.status().borrow().term;
    let name = SnapshotName::new(&seal.fingerprint(), now, catalog.index().0);
    let taken_at = nomad_api::rfc3339(now).unwrap_or_default();
    let file = tokio::task::spawn_blocking(move || SnapshotFile::of(&catalog, term, &seal, taken_at)).await??;
    Ok((name, file))
}
