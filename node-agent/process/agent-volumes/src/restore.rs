//! Restores a backup into a volume, so that jobs see either what it had before or the whole backup.
//!
//! The backup is first written to a folder: beside the volume while tasks use that, and otherwise inside it, because the volume
//! may be a file system of its own. Then the old files are moved away, and the new ones moved in. A record says which of these
//! steps has begun, and after a crash the volume is held from allocations for as long as there is one.

use crate::local::LocalVolume;
use crate::operations::Operation;
use crate::replaced::Replaced;
use crate::{Result, VolumeData, VolumeError, blocking};
use agent_allocs::csi::mounted_below;
use agent_allocs::host_volumes::identity::{SHARE_FILE, has_data};
use agent_allocs::host_volumes::{NameLock, VolumeHolds};
use agent_allocs::host_volumes::{Record, Records};
use agent_core::node::repairs::Incident;
use agent_core::util::clock::{every, now};
use drivers::WriterBarrier;
use model::{AllocId, HostVolumeId};
use nomad_api::volume_calls::{RestoreStarted, VolumeRef};
use nomad_api::{NodeVolume, VolumeBackup};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirEntry, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::Instrument;
use usertext::one_line;
use volume_backup::worker::Request;
use volume_files::{Attributes, DiskSpace, FileError, Walk, failed_to};

const RESTORING: &str = "a backup is being restored into it";
const UNRESTORED: &str = "its restore has failed; repeat `meshctl volume restore`, or delete the volume";
const TICK: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The servers stop the users. If they never do, the volume must not stay held.
const USERS_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    name: String,
    /// The volume was created for the restore. Until one succeeds, it has nothing that a job should see.
    is_new: bool,
    /// The folder that has the backup's files. It is relative to the volume, or absolute.
    folder: PathBuf,
    /// Where the old files go. Without it, they are removed.
    old_data: Option<PathBuf>,
    step: Step,
}

/// The later steps have the attributes that the volume's own directory is to get.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Step {
    Filling,
    RemovingOld(Attributes),
    MovingUp(Attributes),
}

/// What the volume is when its restore begins.
enum Target {
    New,
    Empty,
    /// With the directory beside it.
    InUse(Replaced),
    /// It can have no directory beside it. Its data is copied to this one, unless none is to be kept.
    InUseAlone(Option<Replaced>),
}

impl Record for Progress {
    const FOLDER: &str = "restores";
}

pub(crate) fn hold_interrupted(records: &Records, holds: &VolumeHolds) {
    for progress in records.all::<Progress>().into_values() {
        holds.hold(&progress.name, UNRESTORED);
    }
}

impl VolumeData {
    pub(crate) async fn restore_new(
        self: &Arc<Self>,
        id: HostVolumeId,
        volume: NodeVolume,
        backup: VolumeBackup,
    ) -> Result<RestoreStarted> {
        // A job may be waiting for this name, so the hold comes before the volume.
        let lock = self.host_volumes.lock(&volume.name)?;
        self.records.save(&id.to_string(), &Progress::new(&volume.name, true))?;
        self.holds.hold(&volume.name, RESTORING);
        let created = self.host_volumes.put_locked(&lock, id, volume).await?;
        let volume = self.find(&VolumeRef { name: created.name.clone(), id: id.to_string() })?;
        Ok(RestoreStarted { created: Some(created), ..self.spawn_restore(lock, volume, backup, Target::New) })
    }

    pub(crate) async fn start_restore(
        self: &Arc<Self>,
        volume: LocalVolume,
        backup: VolumeBackup,
        overwrite: bool,
    ) -> Result<RestoreStarted> {
        let lock = self.host_volumes.lock(&volume.name)?;
        self.store(&backup.store)?;
        let refuse =
            |reason: &str| VolumeError::Refused(format!("cannot restore into volume {:?}: {reason}", volume.name));
        if volume.is_read_only {
            return Err(refuse("the node's configuration makes it read-only"));
        }
        let path = volume.path.clone();
        if let Some(inner) = blocking(move || Ok(mount_point_inside(&path)?)).await? {
            let inner = inner.display();
            return Err(refuse(&format!("another file system is mounted at {inner}; unmount it, or restore with -to")));
        }
        let is_new = self.settle(&volume).await?;

        self.holds.hold(&volume.name, RESTORING);
        let users = self.holds.users(&self.allocs, &volume.name).await;
        let path = volume.path.clone();
        let checked = match blocking(move || Ok(has_data(&path)?)).await {
            Ok(_) if is_new => Ok(Target::New),
            Ok(has_data) if overwrite && (has_data || !users.is_empty()) => self.find_room(&volume, &backup).await,
            Ok(_) if !users.is_empty() => Err(refuse(&format!(
                "allocation {} uses it; restore to another name with -to, or use -force to stop it and replace the data",
                users[0].short()
            ))),
            Ok(true) => Err(refuse("it has data; restore to another name with -to, or use -force to replace the data")),
            Ok(false) => Ok(Target::Empty),
            Err(error) => Err(error),
        };
        // Allocations may start while the backup is downloaded. The record tells the next agent of the restore.
        if matches!(checked, Ok(Target::InUse(_) | Target::InUseAlone(_))) {
            self.holds.release(&volume.name);
        }
        let recorded = checked.and_then(|target| {
            self.records.save(&volume.key(), &Progress::new(&volume.name, is_new))?;
            Ok(target)
        });
        let target = recorded.inspect_err(|_| self.end_hold(&volume))?;
        Ok(self.spawn_restore(lock, volume, backup, target))
    }

    async fn find_room(self: &Arc<Self>, volume: &LocalVolume, backup: &VolumeBackup) -> Result<Target> {
        let data = Arc::clone(self);
        let volume = volume.clone();
        let needed = backup.disk_bytes;
        blocking(move || {
            let disk = DiskSpace::of(&volume.path)?;
            if (DiskSpace { free_bytes: disk.free_bytes.saturating_sub(needed), ..disk }).is_full() {
                return Err(VolumeError::Refused(format!(
                    "the disk has no room for both the backup ({} MiB) and the present data: {} MiB are free; free some, or \
                     restore on another node with -to and -node",
                    needed >> 20,
                    disk.free_bytes >> 20
                )));
            }
            match data.make_room_beside(&volume) {
                Some(beside) => Ok(Target::InUse(beside)),
                None => data.make_room_elsewhere(&volume).map(Target::InUseAlone),
            }
        })
        .await
    }

    /// Completes or undoes the restores that were interrupted, and forgets those of volumes that were deleted.
    pub(crate) async fn tend_restores(self: Arc<Self>) {
        let mut ticks = every(TICK);
        let mut logged = String::new();
        for progress in self.records.all::<Progress>().into_values() {
            if matches!(progress.step, Step::Filling) && self.host_volumes.lock(&progress.name).is_ok() {
                self.report_failure(
                    &progress.name,
                    "the agent has ended during it, and the volume is as before; repeat it",
                );
            }
        }
        loop {
            ticks.tick().await;
            for (key, progress) in self.records.all::<Progress>() {
                // A restore that runs has the lock.
                let Ok(_lock) = self.host_volumes.lock(&progress.name) else { continue };
                let volume = self.local_volumes().into_iter().find(|volume| volume.name == progress.name);
                let is_deleted = key.parse().is_ok_and(|id| self.host_volumes.record(id).is_none());
                let result = match &volume {
                    _ if is_deleted => self.records.remove::<Progress>(&key).map_err(VolumeError::from),
                    Some(volume) if volume.key() == key => self.settle(volume).await.map(drop),
                    _ => continue,
                };
                self.end_hold_of(&progress.name);
                if let Err(error) = result
                    && one_line(&error) != logged
                {
                    logged = one_line(&error);
                    tracing::warn!(volume = progress.name, error = logged, "failed to complete a restore; will retry");
                }
            }
            self.remove_expired_data().await;
        }
    }

    /// Nobody may be following the operation, so this is an event of the node.
    fn report_failure(&self, volume: &str, error: &str) {
        tracing::warn!(volume, error, "failed to restore a backup");
        self.events.send(Incident::BackupProblem(format!("Restore of volume {volume} failed: {error}")));
    }

    fn spawn_restore(
        self: &Arc<Self>,
        lock: NameLock,
        volume: LocalVolume,
        backup: VolumeBackup,
        target: Target,
    ) -> RestoreStarted {
        let operation = self.operations.begin(&volume.key(), "restore", Some(backup.clone()));
        if matches!(target, Target::InUseAlone(_)) {
            let notice = "The volume has no room beside it on its file system, so its users stop for the download";
            operation.update(|state| state.notice = notice.to_owned());
        }
        let started = RestoreStarted { operation: operation.state(), created: None };
        let data = Arc::clone(self);
        let run = async move {
            let filled = operation.unless_canceled(data.fill(&volume, &backup, target, &operation)).await;
            let settled = data.settle(&volume).await;
            let mut result = filled.map(drop).and(settled.map(drop));
            if result.is_ok() {
                result = data.accept(volume.clone()).await;
            }
            match &result {
                Ok(()) => tracing::info!(volume = volume.name, backup = backup.id, "restored a host volume"),
                Err(error) => data.report_failure(&volume.name, &one_line(error)),
            }
            data.end_hold(&volume);
            data.usage.forget(&volume.path);
            drop(lock);
            operation.end(&result);
        };
        tokio::spawn(run.in_current_span());
        started
    }

    /// Writes the backup to a folder, and records that it is to replace the rest. The barrier has to stay until it has.
    async fn fill(
        &self,
        volume: &LocalVolume,
        backup: &VolumeBackup,
        target: Target,
        operation: &Operation,
    ) -> Result<Option<WriterBarrier>> {
        let mut barrier = None;
        let mut worker = self.open_store(&backup.store, Some(operation.clone())).await?;
        let mut progress = Progress::new(&volume.name, matches!(target, Target::New));
        match &target {
            Target::InUse(beside) => {
                progress.folder = beside.directory.join("new");
                progress.old_data = Some(beside.old_data());
            }
            // Tasks could tamper with a folder inside the volume, so the backup is only tried before they stop.
            Target::InUseAlone(elsewhere) => {
                worker.request(&Request::Try { repository: backup.repository.clone(), id: backup.id.clone() }).await?;
                barrier = self.take_from_users(volume, operation).await?;
                if let Some(elsewhere) = elsewhere.clone() {
                    let from = volume.path.clone();
                    let to = elsewhere.old_data();
                    blocking(move || crate::replaced::copy(&from, &to)).await?;
                    self.keep_replaced(volume, elsewhere)?;
                }
            }
            Target::New | Target::Empty => barrier = self.take_from_users(volume, operation).await?,
        }
        self.records.save(&volume.key(), &progress)?;
        let into = volume.path.join(&progress.folder);
        let folder = into.clone();
        blocking(move || {
            Ok(fs::DirBuilder::new().mode(0o700).create(&folder).map_err(failed_to("create", &folder))?)
        })
        .await?;
        worker
            .request(&Request::Restore {
                repository: backup.repository.clone(),
                id: backup.id.clone(),
                into: into.clone(),
            })
            .await?;

        let root = blocking(move || Ok(Walk::new(&into)?.next().transpose()?)).await?;
        progress.step = root.map_or(Step::Filling, |root| Step::RemovingOld(root.attributes));
        if let Target::InUse(beside) = target {
            barrier = self.take_from_users(volume, operation).await?;
            self.keep_replaced(volume, beside)?;
        }
        self.records.save(&volume.key(), &progress)?;
        Ok(barrier)
    }

    /// The server that has begun the restore stops the allocations that the operation names.
    async fn take_from_users(&self, volume: &LocalVolume, operation: &Operation) -> Result<Option<WriterBarrier>> {
        for user in self.users_to_stop(volume).await? {
            self.allocs.prepare_successor(user).await.map_err(|reason| {
                VolumeError::Failed(format!(
                    "allocation {} could not start again, so it keeps running: {reason}; to restore anyway, stop its job",
                    user.short()
                ))
            })?;
        }
        self.holds.hold(&volume.name, RESTORING);
        // On a share, their successors could start on other nodes.
        let root = volume.root.clone();
        let barrier = blocking(move || {
            let path = root.share().ok().flatten().and_then(|share| share.lock_path);
            Ok(path.map(|path| WriterBarrier::raise(&path).map_err(failed_to("lock", &path))).transpose()?)
        })
        .await?;
        let began = Instant::now();
        loop {
            let users = self.users_to_stop(volume).await?;
            operation.update(|state| state.awaited_allocs = users.iter().map(AllocId::to_string).collect());
            let Some(user) = users.first() else { return blocking(move || check_other_nodes(barrier)).await };
            if began.elapsed() > USERS_TIMEOUT {
                return Err(VolumeError::Failed(format!(
                    "allocation {} still uses the volume; stop its job",
                    user.short()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Finishes what the volume's record says has begun. Returns whether the volume is still waiting for its first restore.
    async fn settle(&self, volume: &LocalVolume) -> Result<bool> {
        let records = self.records.clone();
        let volume = volume.clone();
        blocking(move || settle(&records, &volume.key(), &volume.path)).await
    }

    fn end_hold(&self, volume: &LocalVolume) {
        self.end_hold_of(&volume.name);
    }

    fn end_hold_of(&self, name: &str) {
        if self.records.all::<Progress>().values().any(|progress| progress.name == name) {
            self.holds.hold(name, UNRESTORED);
        } else {
            self.holds.release(name);
        }
    }
}

impl Progress {
    fn new(name: &str, is_new: bool) -> Self {
        Self {
            name: name.to_owned(),
            is_new,
            folder: format!(".restore-{}", now().0).into(),
            old_data: None,
            step: Step::Filling,
        }
    }
}

/// Only this node's allocations are stopped for a restore. Blocks.
fn check_other_nodes(barrier: Option<WriterBarrier>) -> Result<Option<WriterBarrier>> {
    let began = Instant::now();
    while barrier.as_ref().is_some_and(|barrier| barrier.has_writer().unwrap_or(false)) {
        // The agent releases its own locks a moment after their tasks have ended.
        if began.elapsed() > TICK {
            let reason = "a task on another node writes to the volume; restore on that node, or stop its job";
            return Err(VolumeError::Failed(reason.to_owned()));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(barrier)
}

/// Each step can be repeated after a crash at any point of it.
fn settle(records: &Records, key: &str, volume: &Path) -> Result<bool> {
    let Some(mut progress) = records.all::<Progress>().remove(key) else { return Ok(false) };
    let folder = volume.join(&progress.folder);
    loop {
        match progress.step.clone() {
            Step::Filling => {
                remove(&folder)?;
                if !progress.is_new {
                    records.remove::<Progress>(key)?;
                }
                return Ok(progress.is_new);
            }
            Step::RemovingOld(attributes) => {
                // Without the folder this is not the directory that was filled, for example because its disk is not mounted.
                folder.symlink_metadata().map_err(failed_to("find", &folder))?;
                // A share keeps its own file, which has the barrier.
                remove(&folder.join(SHARE_FILE))?;
                let is_old = |entry: &&DirEntry| entry.path() != folder && entry.file_name() != SHARE_FILE;
                for entry in entries(volume)?.iter().filter(is_old) {
                    match &progress.old_data {
                        Some(kept) => fs::create_dir_all(kept)
                            .and_then(|()| fs::rename(entry.path(), kept.join(entry.file_name())))
                            .map_err(failed_to("move", &entry.path()))?,
                        None => remove(&entry.path())?,
                    }
                }
                flush(volume)?;
                progress.step = Step::MovingUp(attributes);
                records.save(key, &progress)?;
            }
            Step::MovingUp(attributes) => {
                if folder.symlink_metadata().is_ok() {
                    for entry in entries(&folder)? {
                        fs::rename(entry.path(), volume.join(entry.file_name()))
                            .map_err(failed_to("move", &entry.path()))?;
                    }
                    fs::remove_dir(&folder).map_err(failed_to("remove", &folder))?;
                }
                attributes.apply_to(volume)?;
                flush(volume)?;
                records.remove::<Progress>(key)?;
                return Ok(false);
            }
        }
    }
}

/// The old files there could be removed, but the new ones could not be moved in.
fn mount_point_inside(volume: &Path) -> std::result::Result<Option<PathBuf>, FileError> {
    let volume = volume.canonicalize().map_err(failed_to("find", volume))?;
    let points = mounted_below(&volume).map_err(failed_to("list the mounts in", &volume))?;
    Ok(points.into_iter().find(|point| *point != volume))
}

fn entries(dir: &Path) -> std::result::Result<Vec<DirEntry>, FileError> {
    fs::read_dir(dir).and_then(Iterator::collect).map_err(failed_to("list", dir))
}

/// Does not follow links.
pub(crate) fn remove(path: &Path) -> std::result::Result<(), FileError> {
    let removed = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        _ => fs::remove_file(path),
    };
    removed.map_err(failed_to("remove", path))
}

fn flush(dir: &Path) -> std::result::Result<(), FileError> {
    File::open(dir).and_then(|opened| opened.sync_all()).map_err(failed_to("flush", dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files of the volume after a crash at this step with these files, and whether it is still held.
    fn after_crash(step: fn(Attributes) -> Step, is_new: bool, files: &[&str]) -> (Vec<String>, bool) {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        for file in files.iter().map(|file| volume.join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        let attributes = Walk::new(&volume).unwrap().next().unwrap().unwrap().attributes;
        let records = Records::new(dir.path());
        records
            .save(
                "key",
                &Progress {
                    name: "db".to_owned(),
                    is_new,
                    folder: "tmp".into(),
                    old_data: None,
                    step: step(attributes),
                },
            )
            .unwrap();

        settle(&records, "key", &volume).unwrap();
        let holds = VolumeHolds::default();
        hold_interrupted(&records, &holds);
        let paths = Walk::new(&volume).unwrap().skip(1).map(|entry| entry.unwrap().path.display().to_string());
        (paths.collect(), holds.reason("db").is_some())
    }

    #[test]
    fn a_crash_leaves_the_old_files_or_all_new_ones() {
        let new = (vec!["a".to_owned(), "b".to_owned()], false);
        assert_eq!(after_crash(|_| Step::Filling, false, &["old", "tmp/a"]), (vec!["old".to_owned()], false));
        assert_eq!(after_crash(Step::RemovingOld, false, &["old/x", "a", "tmp/a", "tmp/b"]), new);
        assert_eq!(after_crash(Step::MovingUp, false, &["a", "tmp/b"]), new);
        assert_eq!(after_crash(Step::MovingUp, true, &["a", "b"]), new);
    }

    #[test]
    fn only_a_mount_below_the_volume_stands_in_the_way() {
        assert!(mount_point_inside(Path::new("/")).unwrap().is_some());
        assert_eq!(mount_point_inside(tempfile::tempdir().unwrap().path()).unwrap(), None);
    }

    #[test]
    fn a_new_volume_stays_held_until_a_restore_succeeds() {
        assert_eq!(after_crash(|_| Step::Filling, true, &["tmp/a"]), (Vec::new(), true));
    }
}
