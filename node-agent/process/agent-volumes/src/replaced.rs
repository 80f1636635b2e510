//! The directory in which a forced restore keeps the data that it has replaced. If that is beside the volume, the backup is
//! downloaded there first.

use crate::local::LocalVolume;
use crate::{Result, VolumeData, VolumeError, blocking};
use agent_allocs::csi::mounted_below;
use agent_allocs::host_volumes::Record;
use agent_core::util::clock::now;
use model::Timestamp;
use nomad_api::VolumeOldCopy;
use serde::{Deserialize, Serialize};
use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use usertext::one_line;
use volume_files::{DiskSpace, Sender, failed_to, receive, used_bytes};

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
        self.make_room_in(parent, volume).ok()
    }

    /// A directory in the agent's own for a copy of the volume. `None` if nothing is to be kept. Blocks.
    pub(crate) fn make_room_elsewhere(&self, volume: &LocalVolume) -> Result<Option<Replaced>> {
        if kept_for(volume).is_zero() {
            return Ok(None);
        }
        let needed = used_bytes(&volume.path)?;
        let disk = DiskSpace::of(&self.data_dir)?;
        if (DiskSpace { free_bytes: disk.free_bytes.saturating_sub(needed), ..disk }).is_full() {
            return Err(VolumeError::Refused(format!(
                "{} has no room to keep the data that the restore replaces ({} MiB); restore to another name with -to, or stop \
                 the volume's jobs and empty it first",
                self.data_dir.display(),
                needed >> 20
            )));
        }
        self.make_room_in(self.host_volumes.state_dir(), volume).map(Some)
    }

    fn make_room_in(&self, parent: &Path, volume: &LocalVolume) -> Result<Replaced> {
        let directory = parent.join(format!("meshctl-restore-{}", now().0));
        let replaced = Replaced { volume_key: volume.key(), volume_name: volume.name.clone(), directory, remove_at: 0 };
        self.records.save(&replaced.key(), &replaced)?;
        DirBuilder::new().mode(0o700).create(&replaced.directory).map_err(failed_to("create", &replaced.directory))?;
        Ok(replaced)
    }

    pub(crate) fn keep_replaced(&self, volume: &LocalVolume, mut replaced: Replaced) -> Result<()> {
        replaced.remove_at = now().plus(kept_for(volume)).0;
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
            let name = &replaced.volume_name;
            let is_due = Timestamp(replaced.remove_at) <= now();
            // A restore that runs has the lock, and one that was interrupted holds the volume.
            if !is_due || self.host_volumes.lock(name).is_err() || self.holds.reason(name).is_some() {
                continue;
            }
            if self.replaced.lock().get(&key).is_some_and(|known| known.remove_at != replaced.remove_at) {
                continue;
            }
            let directory = replaced.directory.clone();
            let removed = blocking(move || Ok(crate::restore::remove(&directory)?)).await;
            if let Err(error) = removed.and(self.records.remove::<Replaced>(&key).map_err(VolumeError::from)) {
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

fn kept_for(volume: &LocalVolume) -> Duration {
    volume.record.as_ref().and_then(|record| record.moves.clone()).unwrap_or_default().to_model().keep_old_copy
}

/// Copies a tree as a move does. Blocks.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    DirBuilder::new().mode(0o700).create(to).map_err(failed_to("create", to))?;
    let (sending, receiving) = UnixStream::pair().map_err(failed_to("copy", from))?;
    let (sent, received) = std::thread::scope(|scope| {
        let receiver = scope.spawn(|| receive(receiving, to, || Ok(())));
        (Sender::new(sending, from).finish(&mut |_| {}), receiver.join().unwrap_or(Ok(())))
    });
    let copied = received.and(sent);
    copied.map_err(|error| VolumeError::Failed(format!("failed to keep the present data: {}", one_line(&error))))
}
