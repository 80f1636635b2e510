//! The snapshots that every server keeps on its own disk, without being asked. They undo a mistake, such as a purge, but are
//! lost with the machine.

use super::name::{SnapshotName, expired};
use super::schedule::{SnapshotSaver, take_snapshot};
use super::store::{SnapshotStore, StoreError};
use crate::raft::Replica;
use pki::SealKey;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The pause doubles from the first to the second, because a new cluster changes quickly.
const INTERVALS: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(3600)];
const RETAIN: [u64; 2] = [2, 24];
/// Fewer are kept if they would take more. That much also has to stay free, because the Raft log has the same disk.
const BYTES_MAX: u64 = 1 << 30;

/// `scheduled` is looked at on the way, so that this server knows that store before it becomes the leader.
pub async fn keep_local_snapshots(
    replica: Arc<Replica>,
    seal: SealKey,
    directory: PathBuf,
    scheduled: Option<Arc<SnapshotSaver>>,
) {
    replica.when_initialized().await;
    let [mut pause, pause_max] = INTERVALS;
    let mut saved_index = None;
    loop {
        tokio::time::sleep(pause).await;
        pause = pause_max.min(pause * 2);
        let index = replica.snapshot().index();
        if saved_index != Some(index) {
            match save(&replica, &seal, directory.clone()).await {
                Ok(name) => {
                    tracing::debug!(%name, "saved a local snapshot");
                    saved_index = Some(index);
                }
                Err(error) => tracing::warn!(%error, "failed to save a local snapshot"),
            }
        }
        if let Some(saver) = &scheduled {
            // The leader reports what is wrong with that store.
            let _ = tokio::time::timeout(INTERVALS[0], saver.review_store(&Default::default())).await;
        }
    }
}

async fn save(replica: &Replica, seal: &SealKey, directory: PathBuf) -> Result<SnapshotName, StoreError> {
    let disk = nix::sys::statvfs::statvfs(directory.parent().unwrap_or(&directory));
    let store = SnapshotStore::Directory(directory);
    let (name, file) = take_snapshot(replica, seal).await.map_err(|error| store.failed("write", error))?;
    let bytes = file.bytes();
    if disk.is_ok_and(|disk| disk.blocks_available().saturating_mul(disk.fragment_size()) < bytes + BYTES_MAX) {
        return Err(store.failed("write", "less than 1 GiB would stay free"));
    }
    store.put(&name, file).await?;
    let retain = (BYTES_MAX / bytes.max(1)).clamp(RETAIN[0], RETAIN[1]) as usize;
    for old in expired(&store.list(&seal.fingerprint()).await?, &name, retain) {
        store.delete(old).await?;
    }
    Ok(name)
}
