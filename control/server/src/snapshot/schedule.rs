//! Scheduled snapshots: the leader saves them to a [`SnapshotStore`], and [`crate::startup::restore`] creates a cluster from one.
//!
//! The schedule follows from the names of the files, so a new leader continues it. Names contain the seal key's
//! fingerprint: a cluster never counts or deletes the snapshots of another one.

pub use crate::snapshot::store::SnapshotStore;
pub use crate::startup::restore::{RestoreSource, restore};

use crate::clock;
use crate::raft::replica::ServerState;
use crate::snapshot::file::SnapshotFile;
use crate::snapshot::name::SnapshotName;
use crate::snapshot::store::StoreError;
use cloud::AwsClient;
use model::Timestamp;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

const RETRY_FIRST: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(300);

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

/// Saves snapshots when they are due. Runs while this server leads.
pub(crate) async fn run(member: Arc<ServerState>, schedule: SnapshotSchedule) {
    let _ = member.catalog.clone().wait_for(|catalog| catalog.feature_level() >= model::features::STORES).await;
    let mut retry = RETRY_FIRST;
    loop {
        match save_next(&member, &schedule).await {
            Ok(()) => retry = RETRY_FIRST,
            Err(error) => {
                member.duty_stats.snapshot_failures.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(%error, "scheduled snapshot failed; will retry");
                sleep(retry.min(schedule.interval)).await;
                retry = RETRY_MAX.min(retry * 2);
            }
        }
    }
}

async fn save_next(member: &ServerState, schedule: &SnapshotSchedule) -> Result<(), StoreError> {
    let (store, seal) = (&schedule.store, member.seal.fingerprint());
    let now = clock::now();
    if let Some(newest) = store.list(&seal).await?.iter().rfind(|name| name.saved_at <= now) {
        record_saved(member, newest);
    }
    let saved_at = Timestamp::from_secs(member.duty_stats.snapshot_saved_at.load(Ordering::Relaxed));
    sleep(schedule.interval.saturating_sub(now.since(saved_at))).await;
    let saved = save(member, store).await?;
    for old in crate::snapshot::name::expired(&store.list(&seal).await?, &saved, schedule.retain) {
        store.delete(old).await?;
    }
    Ok(())
}

/// Saves the state as this server has it.
pub(crate) async fn save(member: &ServerState, store: &SnapshotStore) -> Result<SnapshotName, StoreError> {
    let (catalog, seal, now) = (member.snapshot(), member.seal.clone(), clock::now());
    let term = member.status.borrow().term;
    let name = SnapshotName::new(&seal.fingerprint(), now, catalog.index().0);
    let taken_at = nomad_api::rfc3339(now).unwrap_or_default();
    let file = tokio::task::spawn_blocking(move || SnapshotFile::of(&catalog, term, &seal, taken_at)).await;
    let file = file.map_err(io::Error::other).flatten().map_err(|error| store.failed("write", error))?;
    let bytes = file.bytes();
    store.put(&name, file).await?;
    record_saved(member, &name);
    tracing::info!(%store, %name, bytes, "saved a snapshot");
    Ok(name)
}

fn record_saved(member: &ServerState, name: &SnapshotName) {
    let seconds = name.saved_at.since(Timestamp(0)).as_secs();
    member.duty_stats.snapshot_saved_at.fetch_max(seconds, Ordering::Relaxed);
}
