//! Makes one backup of a volume.
//!
//! ```text
//!  begin ──► pass ───────────────────► commit ──► verify ──► remove_old
//!       └──► prepare_pause ──► pause ──┘
//! ```

use crate::capture::{Capture, StoredFiles};
use crate::mappings::MappedFiles;
use crate::pause::Pause;
use crate::repository::{DISK_BYTES_TAG, OpenRepository, ROOT_NAME, Repositories, Snapshot};
use crate::source::{Item, Items, Reading, Source, Totals};
use crate::{BackupError, Result, Retention, Selection, notes};
use cgroups::Cgroup;
use parking_lot::Mutex;
use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{BackupOptions, FileType, Id, ParentOptions};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use volume_files::{ChangeCutoff, Entry, Kind, TreeState, Walk};

/// How often a pass is made if its result is incomplete.
const ATTEMPTS_MAX: usize = 3;

/// The tasks to freeze.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Writers {
    pub cgroups: Vec<Cgroup>,
    /// Nothing else can write to the volumes.
    pub are_all: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Paused {
    pub lasted: Duration,
    /// Nothing has written during the pause.
    pub is_unchanged: bool,
}

pub struct Backup {
    open: OpenRepository,
    root: PathBuf,
    generation: u64,
    cutoff: ChangeCutoff,
    /// The result of the latest pass, or the newest backup.
    parent: Option<SnapshotFile>,
    /// The packs that the latest pass needs, if that can become the backup.
    needed_packs: Option<BTreeMap<Id, u32>>,
    capture: Option<Capture>,
    captured_at: Option<Timestamp>,
    /// The time of the latest pause. The backups of volumes that were paused together have the same.
    paused_at: Option<Timestamp>,
    /// The files as the latest pass or pause has seen them.
    seen: Arc<Mutex<TreeState>>,
    /// What all passes have added to the store.
    stored_bytes: u64,
    /// The bytes of the files that the current pass has reached.
    progress: Arc<AtomicU64>,
    pause: Pause,
}

impl Backup {
    /// Creates the repository if it does not exist. `generation` is that of the volume's copy at `root`.
    pub fn begin(
        repositories: &Repositories,
        name: &str,
        root: &Path,
        generation: u64,
        progress: Arc<AtomicU64>,
    ) -> Result<Self> {
        let open = repositories.open_or_create(name)?;
        notes::claim(&open.backend.store, name, generation)?;
        open.backend.transaction(|| open.repair_index())?;
        Ok(Self {
            parent: open.snapshots()?.into_iter().max_by_key(|snapshot| snapshot.time.timestamp()),
            cutoff: ChangeCutoff::take(root)?,
            open,
            root: root.to_owned(),
            generation,
            needed_packs: None,
            capture: None,
            captured_at: None,
            paused_at: None,
            seen: Arc::default(),
            stored_bytes: 0,
            progress,
            pause: Pause::default(),
        })
    }

    pub(crate) fn with_pause(self, pause: Pause) -> Self {
        Self { pause, ..self }
    }

    /// Stores what has changed since the last pass or backup.
    pub fn pass(&mut self) -> Result<()> {
        self.store(|backup| backup.walk(|_| true))
    }

    /// Stores the files that are not changing, and copies the others to the volume's disk, or else to that of `spare`. If
    /// neither works, it returns why. The pause then lasts until the changed files are stored.
    pub fn prepare_pause(&mut self, spare: &Path) -> Result<Option<BackupError>> {
        let cutoff = self.cutoff;
        let mut stored = StoredFiles::default();
        self.store(|backup| {
            stored = StoredFiles::default();
            let stored = stored.clone();
            backup.walk(move |entry| {
                let is_stored = entry.kind != Kind::File || cutoff.is_settled(entry);
                if is_stored {
                    stored.insert(entry);
                }
                is_stored
            })
        })?;
        self.needed_packs = None;

        match Capture::prepare(&self.root, &self.root, stored.clone()) {
            Ok(capture) => self.capture = Some(capture),
            Err(obstacle) => match Capture::prepare(&self.root, spare, stored) {
                Ok(capture) => self.capture = Some(capture),
                Err(_) => return self.pass().map(|()| Some(obstacle)),
            },
        }
        Ok(None)
    }

    /// Whether the files are still as the latest pass or pause has seen them, so that it shows one moment.
    fn is_unchanged(&self) -> Result<bool> {
        Ok(TreeState::of(&self.root)? == *self.seen.lock())
    }

    /// Whether one of these files has changed since the backup began, and so may go on changing without a trace.
    fn has_active_file(&self, mapped: &MappedFiles) -> Result<bool> {
        if mapped.is_empty() {
            return Ok(false);
        }
        for entry in Walk::new(&self.root)? {
            let entry = entry?;
            if mapped.contains(&entry) && !self.cutoff.is_settled(&entry) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads the volumes while the cgroups are frozen, for at most `limit`.
    pub fn pause(all: &mut [Self], writers: &Writers, limit: Duration) -> Result<Paused> {
        let pause = all.first().map(|backup| backup.pause.clone()).unwrap_or_default();
        let mut mapped = MappedFiles::default();
        mapped.scan(&writers.cgroups)?;

        pause.begin(&writers.cgroups, limit)?;
        let time = Timestamp::now();
        let read = all.iter_mut().try_for_each(|backup| backup.read_paused(time));
        // Looking for other writers lengthens the pause by a walk.
        let is_unchanged = read.and_then(|()| if writers.are_all { Ok(true) } else { Self::have_same_times(all) });
        pause.end();
        let mut paused = is_unchanged.and_then(|is_unchanged| Ok(Paused { lasted: pause.check()?, is_unchanged }))?;

        mapped.scan(&writers.cgroups)?;
        for backup in all.iter() {
            paused.is_unchanged &= !backup.has_active_file(&mapped)?;
        }
        for backup in all.iter_mut().filter(|backup| backup.capture.is_some()) {
            backup.captured_at = Some(time);
        }
        Ok(paused)
    }

    /// Whether the latest pass, which has frozen nothing, shows one moment.
    pub fn are_unchanged(all: &[Self]) -> Result<bool> {
        let mut mapped = MappedFiles::default();
        mapped.scan(&[])?;
        for backup in all {
            if backup.has_active_file(&mapped)? {
                return Ok(false);
            }
        }
        Self::have_same_times(all)
    }

    fn have_same_times(all: &[Self]) -> Result<bool> {
        all.iter().try_fold(true, |so_far, backup| Ok(so_far && backup.is_unchanged()?))
    }

    fn read_paused(&mut self, time: Timestamp) -> Result<()> {
        self.captured_at = None;
        self.paused_at = Some(time);
        let Some(capture) = &mut self.capture else { return self.pass() };
        *self.seen.lock() = capture.take(&self.root, self.cutoff, &self.pause)?;
        Ok(())
    }

    /// Makes the result of the latest pass or pause a backup.
    pub fn commit(&mut self, host: &str, tag: &str, description: &str) -> Result<Snapshot> {
        if let Some(capture) = self.capture.take().filter(|_| self.captured_at.is_some()) {
            self.store(|_| capture.items())?;
        }
        let no_pass = || BackupError::Repository("no pass has been made".to_owned());
        let (draft, needed) = self.parent.take().zip(self.needed_packs.take()).ok_or_else(no_pass)?;
        let packs = self.open.backend.files(FileType::Pack)?;
        if needed.iter().any(|(id, size)| packs.get(id) != Some(size)) {
            return Err(BackupError::Lost);
        }
        notes::claim(&self.open.backend.store, &self.open.name, self.generation)?;

        let mut file = SnapshotFile {
            hostname: host.to_owned(),
            description: Some(description.to_owned()),
            // It may be a draft, which the repository will never have.
            parent: None,
            parents: Vec::new(),
            ..draft
        };
        file.tags.add(tag.to_owned());
        if let Some(summary) = &mut file.summary {
            summary.data_added_packed = self.stored_bytes;
        }

        self.open.backend.discard_drafts();
        self.open.backend.first_error.check(self.open.repository.save_snapshots(vec![file.clone()]))?;
        file.id = self.open.backend.publish()?.pop().ok_or_else(no_pass)?.into();
        Ok(Snapshot::of(&file, &self.open.name))
    }

    /// Reads this share of the repository's data back.
    pub fn verify(&self, percent: u32) -> Result<()> {
        self.open.verify(&Selection::Percent(percent), &self.progress)
    }

    /// Removes the backups that are not to be kept, and returns the others.
    pub fn remove_old(&self, retention: &Retention) -> Result<Vec<Snapshot>> {
        self.open.remove_old(retention)?;
        self.open.list()
    }

    fn walk(&self, is_wanted: impl Fn(&Entry) -> bool + Send + 'static) -> Result<Items> {
        let cutoff = self.cutoff;
        let seen = Arc::clone(&self.seen);
        *seen.lock() = TreeState::default();
        let entries = Walk::new(&self.root)?.filter(move |entry| {
            let Ok(entry) = entry else { return true };
            seen.lock().add(entry);
            is_wanted(entry)
        });
        Ok(Box::new(entries.map(move |entry| Item::of(entry?, cutoff))))
    }

    /// Makes a pass, and repeats it if the store lacks something that the library took for stored.
    fn store(&mut self, mut list: impl FnMut(&Self) -> Result<Items>) -> Result<()> {
        self.needed_packs = None;
        for attempt in 0..ATTEMPTS_MAX {
            let draft = self.archive(&mut |backup| {
                Ok(if attempt == 0 { list(backup)? } else { with_new_directories(list(backup)?) })
            })?;
            let mut survey = self.open.survey(std::slice::from_ref(&draft))?;
            let is_complete = survey.is_complete(&draft);
            // A capture lacks the files of the pass before it, so that pass remains its parent.
            if is_complete || self.captured_at.is_none() {
                self.parent = Some(draft);
            }
            if is_complete {
                survey.packs.retain(|id, _| survey.used_packs.contains(id));
                self.needed_packs = Some(survey.packs);
                return Ok(());
            }
        }
        Err(BackupError::Lost)
    }

    fn archive(&mut self, list: &mut dyn FnMut(&Self) -> Result<Items>) -> Result<SnapshotFile> {
        let errors = self.open.backend.first_error.clone();
        let repository = errors.check(self.open.another_handle().and_then(|handle| handle.to_indexed_ids()))?;
        // Despite its name, `ignore_inode` makes the library compare inodes. A test fails if that changes.
        let parent = match &self.parent {
            Some(parent) => ParentOptions::default().parents(vec![parent.id.to_hex().to_string()]).ignore_inode(true),
            None => ParentOptions::default().force(true),
        };
        let options = BackupOptions::default().no_scan(true).parent_opts(parent);

        self.progress.store(0, Ordering::Relaxed);
        let totals = Arc::<Totals>::default();
        let reading = Reading {
            errors: errors.clone(),
            pause: self.pause.clone(),
            totals: Arc::clone(&totals),
            progress: Arc::clone(&self.progress),
        };
        let source = Source(Mutex::new(Some((list(self)?, Arc::new(reading)))));
        let time = self.paused_at.unwrap_or_else(Timestamp::now);
        let draft = SnapshotFile { time: time.to_zoned(TimeZone::UTC), ..SnapshotFile::default() };
        let archived = repository.archive(&options, &source, draft, &[Path::new("/").join(ROOT_NAME)]);
        drop(source);

        self.pause.check()?;
        let mut draft = errors.check(archived)?;
        let summary = Snapshot::of(&draft, &self.open.name);
        let read = totals.files.load(Ordering::Relaxed);
        if summary.files != read {
            return Err(BackupError::Incomplete { read, stored: summary.files });
        }
        self.stored_bytes += summary.stored_bytes;
        draft.tags.add(format!("{DISK_BYTES_TAG}{}", totals.disk_bytes.load(Ordering::Relaxed)));
        Ok(draft)
    }
}

/// The library does not check whether the store has an unchanged directory. No restore uses the change time.
fn with_new_directories(items: Items) -> Items {
    Box::new(items.map(|item| {
        let mut item = item?;
        if item.node.is_dir() {
            item.node.meta.ctime = Some(Timestamp::now());
        }
        Ok(item)
    }))
}
