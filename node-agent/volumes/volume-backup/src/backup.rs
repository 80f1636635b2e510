//! Makes one backup of a volume, in one or more passes, and removes the backups that are no longer wanted.

use crate::backend::FirstError;
use crate::node::node_of;
use crate::pause::Pause;
use crate::repository::{OpenRepository, ROOT_NAME, Repositories, Snapshot};
use crate::{BackupError, Result};
use cgroups::Cgroup;
use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{
    BackupOptions, KeepOptions, ParentOptions, PruneOptions, ReadSource, ReadSourceEntry, ReadSourceOpen, RusticResult,
};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use volume_files::{ChangeCutoff, Entry, Kind, Walk, failed_to};

/// How many backups to keep, with the meaning that `restic forget` gives these numbers. If all are 0, none is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    /// The newest backup without this tag is kept in any case.
    pub inferior_tag: String,
}

pub struct Backup {
    open: OpenRepository,
    root: PathBuf,
    cutoff: ChangeCutoff,
    /// The result of the latest pass, or the newest backup.
    parent: Option<SnapshotFile>,
    /// What all passes have added to the store.
    stored_bytes: u64,
    /// The bytes of the files that the current pass has reached.
    progress: Arc<AtomicU64>,
    pause: Pause,
}

impl Backup {
    /// Creates the repository if it does not exist.
    pub fn begin(repositories: &Repositories, name: &str, root: &Path, progress: Arc<AtomicU64>) -> Result<Self> {
        let open = repositories.open_or_create(name)?;
        let snapshots = open.backend.first_error.check(open.repository.get_all_snapshots())?;
        let parent = snapshots.into_iter().max_by_key(|snapshot| snapshot.time.timestamp());
        let cutoff = ChangeCutoff::take(root)?;
        Ok(Self { open, root: root.to_owned(), cutoff, parent, stored_bytes: 0, progress, pause: Pause::default() })
    }

    pub(crate) fn with_pause(self, pause: Pause) -> Self {
        Self { pause, ..self }
    }

    /// Stores what has changed since the last pass or backup. The cgroups are frozen while the files are read, for at most
    /// `limit`. Returns for how long they were.
    pub fn pass(&mut self, paused: &[Cgroup], limit: Duration) -> Result<Duration> {
        let errors = self.open.backend.first_error.clone();
        let repository = errors.check(self.open.another_handle().and_then(|handle| handle.to_indexed_ids()))?;
        // Despite its name, `ignore_inode` makes the library compare inodes. A test fails if that changes.
        let parent = match &self.parent {
            Some(parent) => ParentOptions::default().parents(vec![parent.id.to_hex().to_string()]).ignore_inode(true),
            None => ParentOptions::default().force(true),
        };
        let options = BackupOptions::default().no_scan(true).parent_opts(parent);

        self.progress.store(0, Ordering::Relaxed);
        if !paused.is_empty() {
            self.pause.begin(paused, limit)?;
        }
        let time = Timestamp::now();
        let files = Arc::new(AtomicU64::new(0));
        let reading = Arc::new(Reading {
            root: self.root.clone(),
            cutoff: self.cutoff,
            time,
            errors: errors.clone(),
            pause: self.pause.clone(),
            files: Arc::clone(&files),
            progress: Arc::clone(&self.progress),
        });
        let source = Source(parking_lot::Mutex::new(Some(reading)));
        let draft = SnapshotFile { time: time.to_zoned(TimeZone::UTC), ..SnapshotFile::default() };
        let archived = repository.archive(&options, &source, draft, &[Path::new("/").join(ROOT_NAME)]);
        drop(source);

        let paused_for = self.pause.check()?;
        let draft = errors.check(archived)?;
        let summary = Snapshot::of(&draft, &self.open.name);
        let read = files.load(Ordering::Relaxed);
        if summary.files != read {
            return Err(BackupError::Incomplete { read, stored: summary.files });
        }
        self.stored_bytes += summary.stored_bytes;
        self.parent = Some(draft);
        Ok(paused_for)
    }

    /// Makes the result of the latest pass a backup.
    pub fn commit(&mut self, host: &str, tag: &str, description: &str) -> Result<Snapshot> {
        let no_pass = || BackupError::Repository("no pass has been made".to_owned());
        let draft = self.parent.take().filter(|draft| self.open.backend.is_draft(&draft.id)).ok_or_else(no_pass)?;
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

    /// Removes the backups that are not to be kept. Their data stays for another day, in case a restore is reading it.
    pub fn remove_old(&self, retention: &Retention) -> Result<()> {
        let OpenRepository { backend, repository, .. } = &self.open;
        let check = &backend.first_error;
        let snapshots = check.check(repository.get_all_snapshots())?;
        let unwanted = check.check(retention.unwanted(snapshots))?;
        if unwanted.is_empty() {
            return Ok(());
        }
        let ids: Vec<_> = unwanted.iter().map(|snapshot| snapshot.id).collect();
        check.check(repository.delete_snapshots(&ids))?;
        let options = PruneOptions::default();
        let plan = check.check(repository.prune_plan(&options))?;
        check.check(repository.prune(&options, plan))
    }
}

impl Retention {
    fn unwanted(&self, snapshots: Vec<SnapshotFile>) -> RusticResult<Vec<SnapshotFile>> {
        if [self.last, self.hourly, self.daily, self.weekly, self.monthly] == [0; 5] {
            return Ok(Vec::new());
        }
        let count = |count: u32| Some(i32::try_from(count).unwrap_or(i32::MAX));
        let mut keep = KeepOptions::default();
        keep.keep_last = count(self.last);
        keep.keep_hourly = count(self.hourly);
        keep.keep_daily = count(self.daily);
        keep.keep_weekly = count(self.weekly);
        keep.keep_monthly = count(self.monthly);
        let superior = snapshots.iter().filter(|snapshot| !snapshot.tags.contains(&self.inferior_tag));
        let newest_superior = superior.max_by_key(|snapshot| snapshot.time.timestamp()).map(|snapshot| snapshot.id);

        let verdicts = keep.apply(snapshots, &Timestamp::now().to_zoned(TimeZone::UTC))?;
        let unwanted = verdicts.into_iter().filter(|verdict| !verdict.keep).map(|verdict| verdict.snapshot);
        Ok(unwanted.filter(|snapshot| Some(snapshot.id) != newest_superior).collect())
    }
}

/// What the walk and the open files of one pass share. When the last of them is gone, everything has been read. The pause
/// ends then, and does not wait for the uploads.
struct Reading {
    root: PathBuf,
    cutoff: ChangeCutoff,
    time: Timestamp,
    errors: FirstError,
    pause: Pause,
    files: Arc<AtomicU64>,
    progress: Arc<AtomicU64>,
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.pause.end();
    }
}

impl Reading {
    fn has_failed(&self) -> bool {
        self.errors.is_set() || self.pause.check().is_err()
    }

    fn item_of(self: &Arc<Self>, entry: Entry) -> Result<ReadSourceEntry<Content>> {
        let mut node = node_of(&entry)?;
        // The next pass must read this file again even if it looks the same, so it gets a time that it will not have.
        if entry.kind == Kind::File && !self.cutoff.is_settled(&entry) {
            node.meta.ctime = Some(self.time);
        }
        self.files.fetch_add(u64::from(entry.kind != Kind::Directory), Ordering::Relaxed);
        self.progress.fetch_add(entry.size, Ordering::Relaxed);
        let path = Path::new("/").join(ROOT_NAME).join(&entry.path);
        let open = (entry.kind == Kind::File).then(|| Content { entry, reading: Arc::clone(self) });
        Ok(ReadSourceEntry { path, node, open })
    }
}

/// Can be read once.
struct Source(parking_lot::Mutex<Option<Arc<Reading>>>);

impl ReadSource for Source {
    type Open = Content;
    type Iter = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<Content>>> + Send>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let mut state = self.0.lock().take().and_then(|reading| match Walk::new(&reading.root) {
            Ok(walk) => Some((walk, reading)),
            Err(error) => {
                reading.errors.record(error.into());
                None
            }
        });
        Box::new(std::iter::from_fn(move || {
            // The state is put back only if there is another entry.
            let (mut walk, reading) = state.take().filter(|(_, reading)| !reading.has_failed())?;
            let item = walk.next()?.map_err(BackupError::from).and_then(|entry| reading.item_of(entry));
            let item = item.map_err(|error| reading.errors.record(error));
            state = Some((walk, reading));
            Some(item)
        }))
    }
}

struct Content {
    entry: Entry,
    reading: Arc<Reading>,
}

impl ReadSourceOpen for Content {
    type Reader = ContentReader;

    fn open(self) -> RusticResult<ContentReader> {
        let file = self.entry.open().map_err(|error| self.reading.errors.record(error.into()))?;
        Ok(ContentReader { file: io::BufReader::with_capacity(64 << 10, file), left: self.entry.size, content: self })
    }
}

/// Gives exactly as many bytes as the file's node says, also if a task changes its length meanwhile.
struct ContentReader {
    file: io::BufReader<File>,
    left: u64,
    content: Content,
}

impl Read for ContentReader {
    /// Fills the buffer. After each short read, the library's chunker shrinks its own for good, down to a single byte.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while let count @ 1.. = self.read_some(&mut buffer[filled..])? {
            filled += count;
        }
        Ok(filled)
    }
}

impl ContentReader {
    fn read_some(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Content { entry, reading } = &self.content;
        let wanted = buffer.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        if wanted == 0 {
            return Ok(0);
        }
        if self.file.buffer().is_empty() && reading.has_failed() {
            return Err(io::Error::other("the backup has failed"));
        }
        let count = match self.file.read(&mut buffer[..wanted]) {
            Ok(0) => {
                buffer[..wanted].fill(0);
                wanted
            }
            Ok(count) => count,
            Err(error) => {
                return Err(io::Error::other(reading.errors.record(failed_to("read", &entry.path)(error).into())));
            }
        };
        self.left -= count as u64;
        Ok(count)
    }
}
