//! Opens the repositories of a store, and lists their snapshots. Each volume has a repository of its own, so only its node
//! writes there.

use crate::backend::Backend;
use crate::store::{Location, Store};
use crate::{BackupError, Result};
use rustic_core::repofile::SnapshotFile;
use rustic_core::{
    ConfigOptions, Credentials, KeyOptions, OpenStatus, ReadBackend, Repository, RepositoryBackends, RepositoryOptions,
    RusticResult,
};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use volume_files::failed_to;

/// The directory that the volume is in a snapshot.
pub(crate) const ROOT_NAME: &str = "volume";

/// Twice restic's minimum. The chunker does not scan the beginning of a chunk, so it scans half of a large file instead of
/// two thirds.
const CHUNK_BYTES_MIN: u64 = 1 << 20;

/// The repositories in one store, which share a password.
pub struct Repositories {
    store: Arc<Store>,
    credentials: Credentials,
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
}

pub(crate) struct OpenRepository {
    pub name: String,
    pub backend: Arc<Backend>,
    pub repository: Repository<OpenStatus>,
}

impl OpenRepository {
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
            let Some(open) = self.open(&format!("{folder}/{name}"))? else { continue };
            let snapshots = open.backend.first_error.check(open.repository.get_all_snapshots())?;
            all.extend(snapshots.iter().map(|snapshot| Snapshot::of(snapshot, &open.name)));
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
        // A creation that was interrupted may have left a key, which would not open the new configuration.
        if self.store.list(&format!("{name}/data"))?.is_empty() {
            for (key, _) in self.store.list(&format!("{name}/keys"))? {
                self.store.remove(&format!("{name}/keys/{key}"))?;
            }
        }
        let (backend, repository) = self.unopened(name)?;
        let mut options = ConfigOptions::default();
        options.set_chunk_min_size.get_or_insert_default().0 = CHUNK_BYTES_MIN;
        let created = repository.init(&self.credentials, &KeyOptions::default(), &options);
        Ok(OpenRepository { name: name.to_owned(), repository: backend.first_error.check(created)?, backend })
    }

    fn open(&self, name: &str) -> Result<Option<OpenRepository>> {
        let (backend, repository) = self.unopened(name)?;
        if backend.first_error.check(repository.config_id())?.is_none() {
            return Ok(None);
        }
        let opened = repository.open(&self.credentials);
        if opened.as_ref().is_err_and(|error| error.is_incorrect_password()) {
            return Err(BackupError::WrongPassword(backend.location()));
        }
        Ok(Some(OpenRepository { name: name.to_owned(), repository: backend.first_error.check(opened)?, backend }))
    }

    fn unopened(&self, name: &str) -> Result<(Arc<Backend>, Repository<()>)> {
        let backend = Arc::new(Backend::new(Arc::clone(&self.store), name));
        let repository = backend.first_error.check(unopened(&backend))?;
        Ok((backend, repository))
    }
}

impl Snapshot {
    pub(crate) fn of(file: &SnapshotFile, repository: &str) -> Self {
        let summary = file.summary.as_ref();
        Self {
            id: file.id.to_hex().to_string(),
            repository: repository.to_owned(),
            unix_nanos: u64::try_from(file.time.timestamp().as_nanosecond()).unwrap_or_default(),
            host: file.hostname.clone(),
            tags: file.tags.iter().cloned().collect(),
            description: file.description.clone().unwrap_or_default(),
            files: summary.map_or(0, |summary| summary.total_files_processed),
            bytes: summary.map_or(0, |summary| summary.total_bytes_processed),
            stored_bytes: summary.map_or(0, |summary| summary.data_added_packed),
        }
    }
}
