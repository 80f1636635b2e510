//! The directory beside a volume in which a forced restore downloads the backup, and then keeps the data that it has replaced.

use crate::local::LocalVolume;
use crate::records::Record;
use crate::{Result, VolumeData, blocking};
use agent_allocs::csi::mounted_below;
use agent_core::util::clock::now;
use model::Timestamp;
use nomad_api::VolumeOldCopy;
use serde::{Deserialize, Serialize};
use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;
use usertext::one_line;

/// Its key is the directory's name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Replaced {
    volume_key: String,
    volume_name: String,
    pub directory: PathBuf,
    /// 0 until the data is replaced.
    remove_at: u64,
}

impl Record for Replaced {
    const FOLDER: &str = "replaced";
}

impl Replaced {
    pub fn old_data(&self) -> PathBuf {
        self.directory.join("old")
    }

    fn key(&self) -> String {
        self.directory.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }
}

impl VolumeData {
    /// `None` if files cannot be renamed between the volume and its parent, or if tasks can reach that. Blocks.
    pub(crate) fn make_room_beside(&self, volume: &LocalVolume) -> Option<Replaced> {
        let path = volume.path.canonicalize().ok()?;
        let parent = path.parent()?;
        let is_shared = self
            .local_volumes()
            .iter()
            .any(|other| other.path.canonicalize().is_ok_and(|other| parent.starts_with(other)));
        let found = parent.metadata().ok()?;
        let is_own = found.uid() == self.data_dir.metadata().ok()?.uid();
        if is_shared || !is_own || found.dev() != path.metadata().ok()?.dev() || !mounted_below(&path).ok()?.is_empty()
        {
            return None;
        }
        let directory = parent.join(format!("meshctl-restore-{}", now().0));
        let replaced = Replaced { volume_key: volume.key(), volume_name: volume.name.clone(), directory, remove_at: 0 };
        self.records.save(&replaced.key(), &replaced).ok()?;
        DirBuilder::new().mode(0o700).create(&replaced.directory).ok()?;
        Some(replaced)
    }

    pub(crate) fn keep_replaced(&self, volume: &LocalVolume, mut replaced: Replaced) -> Result<()> {
        let policy = volume.record.as_ref().and_then(|record| record.moves.clone()).unwrap_or_default();
        replaced.remove_at = now().plus(policy.to_model().keep_old_copy).0;
        self.records.save(&replaced.key(), &replaced)?;
        self.replaced.lock().insert(replaced.key(), replaced);
        Ok(())
    }

    pub(crate) fn replaced_data_of(&self, volume: &LocalVolume) -> Vec<VolumeOldCopy> {
        let all = self.replaced.lock();
        let own = all.values().filter(|one| one.volume_key == volume.key() && one.remove_at != 0);
        own.map(|one| VolumeOldCopy {
            node_name: self.description.node().name.clone(),
            host_path: one.old_data().display().to_string(),
            remove_at: one.remove_at,
            is_kept: false,
        })
        .collect()
    }

    pub(crate) async fn remove_expired_data(&self) {
        for (key, replaced) in self.records.all::<Replaced>() {
            let is_deleted = replaced.volume_key.parse().is_ok_and(|id| {
                self.host_volumes.record(id).is_none() && matches!(self.host_volumes.successor_of(id), Ok(None))
            });
            let name = &replaced.volume_name;
            let is_due = is_deleted || Timestamp(replaced.remove_at) <= now();
            // A restore that runs has the lock, and one that was interrupted holds the volume.
            if !is_due || self.host_volumes.lock(name).is_err() || self.holds.reason(name).is_some() {
                continue;
            }
            if self.replaced.lock().get(&key).is_some_and(|known| known.remove_at != replaced.remove_at) {
                continue;
            }
            let directory = replaced.directory.clone();
            let removed = blocking(move || Ok(crate::restore::remove(&directory)?)).await;
            if let Err(error) = removed.and(self.records.remove::<Replaced>(&key)) {
                tracing::warn!(
                    volume = name,
                    error = one_line(&error),
                    "failed to remove what a restore has left; remove it by hand"
                );
            }
            self.replaced.lock().remove(&key);
        }
    }
}
