//! Opens the repositories of a store, and lists their snapshots. Each volume has a repository of its own, so only its node
//! writes there.

use crate::backend::Backend;
use crate::notes::Notes;
use crate::store::{Location, Store};
use crate::{BackupError, Result};
use pariter::IteratorExt;
use parking_lot::Mutex;
use rustic_core::repofile::{RepoFile, SnapshotFile, SnapshotId};
use rustic_core::{
    ConfigOptions, Credentials, FileType, Id, KeyOptions, OpenStatus, ReadBackend, Repository, RepositoryBackends,
    RepositoryOptions, RusticResult,
};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use volume_files::failed_to;

/// The directory that the volume is in a snapshot.
pub(crate) const ROOT_NAME: &str = "volume";

/// The beginning of the tag that says how much room a restore needs.
pub(crate) const DISK_BYTES_TAG: &str = "disk-bytes=";
/// The folders of a store that have repositories, for dynamic and for static volumes.
pub(crate) const TOP_FOLDERS: [&str; 2] = ["namespaces", "static"];
/// That of `namespaces/NAMESPACE/VOLUME/ID`.
const DEPTH_MAX: usize = 4;
/// Each try derives a key, which is slow on purpose.
const PASSWORD_TRIES_MAX: usize = 3;
/// They mostly wait for the store.
const READ_THREADS: usize = 4;

/// Twice restic's minimum. The chunker does not scan the beginning of a chunk, so it scans half of a large file instead of
/// two thirds.
const CHUNK_BYTES_MIN: u64 = 1 << 20;

/// The repositories in one store, which share a password.
pub struct Repositories {
    pub(crate) store: Arc<Store>,
    pub(crate) credentials: Credentials,
}

/// A backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub id: String,
    /// The repository's name in the store.
    pub repository: String,
    pub unix_nanos: u64,
    pub host: String,
    pub tags: Vec<String>,
    pub description: String,
    pub files: u64,
    pub bytes: u64,
    /// What the backup has added to the store.
    pub stored_bytes: u64,
    /// The room that a restore needs.
    pub disk_bytes: u64,
    /// Since when all of its data has been read back, or 0.
    pub verified_at: u64,
    /// Why it cannot be restored. Empty for a good backup.
    pub problem: String,
}

pub(crate) struct OpenRepository {
    pub name: String,
    pub backend: Arc<Backend>,
    pub repository: Repository<OpenStatus>,
    pub notes: Mutex<Notes>,
}

impl OpenRepository {
    fn new(name: &str, backend: Arc<Backend>, opened: RusticResult<Repository<OpenStatus>>) -> Result<Self> {
        let repository = backend.first_error.check(opened)?;
        let notes = Notes::read(&backend.store, name)?;
        backend.hidden.lock().extend(&notes.damaged_packs);
        Ok(Self { name: name.to_owned(), backend, repository, notes: Mutex::new(notes) })
    }

    pub fn check<T>(&self, result: RusticResult<T>) -> Result<T> {
        self.backend.first_error.check(result)
    }

    /// What `extract` takes from each file of one kind; `None` for a damaged file.
    pub fn read_all<F: RepoFile, T: Send + 'static>(&self, extract: fn(F) -> T) -> Result<Vec<(Id, Option<T>)>> {
        let ids = self.backend.files(F::TYPE)?.into_keys().take_while(|_| !self.backend.first_error.is_set());
        let read = move |id: Id| (id, self.repository.get_file::<F>(&id.into()).ok().map(extract));
        let files = std::thread::scope(|scope| {
            ids.parallel_map_scoped_custom(scope, |options| options.threads(READ_THREADS), read).collect()
        });
        self.check(Ok(files))
    }

    /// Leaves out those whose own file is damaged.
    pub fn snapshots(&self) -> Result<Vec<SnapshotFile>> {
        let files = self.read_all(std::convert::identity::<SnapshotFile>)?.into_iter();
        Ok(files.filter_map(|(id, file)| Some(SnapshotFile { id: id.into(), ..file? })).collect())
    }

    pub fn snapshot(&self, id: &str) -> Result<SnapshotFile> {
        let parsed: SnapshotId = id.parse().map_err(|_| BackupError::Broken(id.to_owned()))?;
        let file = self.check(Ok(self.repository.get_file::<SnapshotFile>(&parsed).ok()))?;
        Ok(SnapshotFile { id: parsed, ..file.ok_or_else(|| BackupError::Broken(id.to_owned()))? })
    }

    pub fn list(&self) -> Result<Vec<Snapshot>> {
        let mut unreadable = self.backend.files(FileType::Snapshot)?;
        let snapshots = self.snapshots()?;
        let is_noted = self.fingerprint(&self.backend.files(FileType::Pack)?)? == self.notes.lock().fingerprint;
        if !is_noted {
            self.take_note(&self.survey(&snapshots)?, &snapshots)?;
        }
        let notes = self.notes.lock();
        let mut listed = Vec::new();
        for file in &snapshots {
            unreadable.remove(&*file.id);
            let mut snapshot = Snapshot::of(file, &self.name);
            snapshot.verified_at = notes.verified_at.get(&*file.id).copied().unwrap_or_default();
            if notes.broken.contains(&*file.id) {
                snapshot.problem = "data is missing or damaged".to_owned();
            }
            listed.push(snapshot);
        }
        listed.extend(unreadable.keys().map(|id| Snapshot::unreadable(id, &self.name, "its record is damaged")));
        listed.sort_by_key(|snapshot| snapshot.unix_nanos);
        Ok(listed)
    }

    /// Reading the index consumes a handle. This one opens without the slow derivation of a key from the password.
    pub fn another_handle(&self) -> RusticResult<Repository<OpenStatus>> {
        unopened(&self.backend)?.open(&Credentials::Masterkey(self.repository.key()))
    }
}

fn unopened(backend: &Arc<Backend>) -> RusticResult<Repository<()>> {
    Repository::new(&RepositoryOptions::default().no_cache(true), &RepositoryBackends::new(backend.clone(), None))
}

impl Repositories {
    pub fn new(location: &Location, password_file: &Path) -> Result<Self> {
        let text = std::fs::File::open(password_file).and_then(usertext::encoding::read);
        let text = text.map_err(failed_to("read the password in", password_file))?;
        // The same as restic does with its password file.
        let password = text.trim_start_matches('\u{feff}').trim();
        if password.is_empty() {
            return Err(BackupError::EmptyPassword(password_file.display().to_string()));
        }
        Ok(Self { store: Arc::new(Store::open(location)?), credentials: Credentials::password(password) })
    }

    /// The backups in all repositories directly below `folder`, the oldest first.
    pub fn list(&self, folder: &str) -> Result<Vec<Snapshot>> {
        let mut all = Vec::new();
        for name in self.store.folders(folder)? {
            let name = format!("{folder}/{name}");
            match self.open(&name) {
                Ok(Some(open)) => {
                    open.backend.stage();
                    all.extend(open.list()?);
                }
                Ok(None) => {}
                Err(BackupError::NoConfig(_) | BackupError::Repository(_)) => {
                    let ids = self.unopened(&name)?.0.files(FileType::Snapshot)?.into_keys();
                    all.extend(
                        ids.map(|id| Snapshot::unreadable(&id, &name, "the repository's config or key is lost")),
                    );
                }
                Err(error) => return Err(error),
            }
        }
        all.sort_by_key(|snapshot| snapshot.unix_nanos);
        Ok(all)
    }

    pub(crate) fn open_existing(&self, name: &str) -> Result<OpenRepository> {
        self.open(name)?.ok_or_else(|| BackupError::NoRepository(self.store.describe(name)))
    }

    pub(crate) fn open_or_create(&self, name: &str) -> Result<OpenRepository> {
        if let Some(open) = self.open(name)? {
            return Ok(open);
        }
        self.check_password()?;
        // A creation that was interrupted may have left a key, which would not open the new configuration.
        for (key, _) in self.store.list(&format!("{name}/keys"))? {
            self.store.remove(&format!("{name}/keys/{key}"))?;
        }
        let (backend, repository) = self.unopened(name)?;
        let mut options = ConfigOptions::default();
        options.set_chunk_min_size.get_or_insert_default().0 = CHUNK_BYTES_MIN;
        let created = repository.init(&self.credentials, &KeyOptions::default(), &options);
        OpenRepository::new(name, backend, created)
    }

    /// A new repository would take any password, and no other node could read what a mistyped one protects.
    fn check_password(&self) -> Result<()> {
        let mut refusals = Vec::new();
        let mut folders: Vec<String> = TOP_FOLDERS.map(str::to_owned).into();
        while refusals.len() < PASSWORD_TRIES_MAX
            && let Some(folder) = folders.pop()
        {
            let below = self.store.folders(&folder)?;
            if !below.iter().any(|name| name == "keys") || self.store.list(&format!("{folder}/config"))?.is_empty() {
                let is_too_deep = folder.split('/').count() >= DEPTH_MAX;
                folders.extend(below.iter().filter(|_| !is_too_deep).map(|name| format!("{folder}/{name}")));
                continue;
            }
            match self.open(&folder) {
                Ok(Some(_)) => return Ok(()),
                Err(error @ BackupError::WrongPassword(_)) => refusals.push(error),
                // The damage of another volume's repository says nothing about the password.
                Ok(None) | Err(_) => {}
            }
        }
        refusals.pop().map_or(Ok(()), Err)
    }

    fn open(&self, name: &str) -> Result<Option<OpenRepository>> {
        let (backend, repository) = self.unopened(name)?;
        if backend.first_error.check(repository.config_id())?.is_none() {
            let is_new = backend.files(FileType::Snapshot)?.is_empty() && backend.files(FileType::Pack)?.is_empty();
            return if is_new { Ok(None) } else { Err(BackupError::NoConfig(backend.location())) };
        }
        if backend.files(FileType::Key)?.is_empty() {
            return Err(BackupError::NoConfig(backend.location()));
        }
        let opened = repository.open(&self.credentials);
        if opened.as_ref().is_err_and(|error| error.is_incorrect_password()) {
            return Err(BackupError::WrongPassword(backend.location()));
        }
        OpenRepository::new(name, backend, opened).map(Some)
    }

    pub(crate) fn unopened(&self, name: &str) -> Result<(Arc<Backend>, Repository<()>)> {
        let backend = Arc::new(Backend::new(Arc::clone(&self.store), name));
        let repository = backend.first_error.check(unopened(&backend))?;
        Ok((backend, repository))
    }
}

impl Snapshot {
    fn unreadable(id: &Id, repository: &str, problem: &str) -> Self {
        Self {
            id: id.to_hex().to_string(),
            repository: repository.to_owned(),
            problem: problem.to_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn of(file: &SnapshotFile, repository: &str) -> Self {
        let summary = file.summary.as_ref();
        let bytes = summary.map_or(0, |summary| summary.total_bytes_processed);
        Self {
            id: file.id.to_hex().to_string(),
            repository: repository.to_owned(),
            unix_nanos: u64::try_from(file.time.timestamp().as_nanosecond()).unwrap_or_default(),
            host: file.hostname.clone(),
            tags: file.tags.iter().cloned().collect(),
            description: file.description.clone().unwrap_or_default(),
            files: summary.map_or(0, |summary| summary.total_files_processed),
            bytes,
            stored_bytes: summary.map_or(0, |summary| summary.data_added_packed),
            disk_bytes: file
                .tags
                .iter()
                .find_map(|tag| tag.strip_prefix(DISK_BYTES_TAG)?.parse().ok())
                .unwrap_or(bytes),
            verified_at: 0,
            problem: String::new(),
        }
    }
}
