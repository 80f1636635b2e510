//! Simulated disks under a [`DiskStore`], which lose unsynced sectors when their power fails.

use redb::BackendError;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::store::DiskStore;
use crate::store::disk::SpaceCheck;
use crate::store::journal::Medium;
use crate::store::tables::{builder, open_error};

const SECTOR: usize = 512;
/// Small enough that the ring wraps around quickly, and that some records do not even fit into an empty segment.
const SEGMENT_BYTES: usize = 16 << 10;

/// The database and the journal of one directory, from one start until the power fails.
pub struct Machine {
    directory: PathBuf,
    database: SimulatedFile,
    journal: SimulatedFile,
    /// Number of further changes, to both files together, until the power fails.
    changes_left: Arc<AtomicU64>,
}

impl Machine {
    /// Starts with what the real files in the directory hold.
    pub fn boot(directory: &Path) -> Machine {
        let changes_left = Arc::new(AtomicU64::new(u64::MAX));
        Machine {
            directory: directory.to_owned(),
            database: SimulatedFile::load(directory.join("raft.redb"), &changes_left),
            journal: SimulatedFile::load(directory.join("raft.journal"), &changes_left),
            changes_left,
        }
    }

    pub fn open_store(&self, id: u64, has_space: SpaceCheck) -> DiskStore {
        let database = |path: &Path| builder().create_with_backend(self.database.clone()).map_err(open_error(path));
        let journal = |_: &Path| Ok(Box::new(self.journal.clone()) as Medium);
        DiskStore::open_on(&self.directory, id, database, journal, SEGMENT_BYTES, has_space).unwrap()
    }

    /// Lets this many more writes, syncs and changes of size succeed, and makes all later ones fail.
    pub fn fail_power_after(&self, changes: u64) {
        self.changes_left.store(changes, Ordering::Relaxed);
    }

    /// Writes what has survived the power failure to the real files. `survives` decides for each unsynced sector.
    pub fn save_survivors(&self, mut survives: impl FnMut() -> bool) {
        for file in [&self.database, &self.journal] {
            let mut state = file.state();
            state.flush(&mut survives);
            std::fs::write(&state.path, &state.durable).unwrap();
        }
    }
}

#[derive(Clone, Debug)]
struct SimulatedFile(Arc<Mutex<FileState>>);

#[derive(Debug)]
struct FileState {
    path: PathBuf,
    /// The contents as the process reads them.
    content: Vec<u8>,
    /// The contents as of the last sync.
    durable: Vec<u8>,
    unsynced_sectors: BTreeSet<usize>,
    changes_left: Arc<AtomicU64>,
}

impl SimulatedFile {
    fn load(path: PathBuf, changes_left: &Arc<AtomicU64>) -> SimulatedFile {
        let content = std::fs::read(&path).unwrap_or_default();
        let state = FileState {
            path,
            durable: content.clone(),
            content,
            unsynced_sectors: BTreeSet::new(),
            changes_left: Arc::clone(changes_left),
        };
        SimulatedFile(Arc::new(Mutex::new(state)))
    }

    fn state(&self) -> MutexGuard<'_, FileState> {
        self.0.lock().unwrap()
    }

    /// Makes a change, or fails if there is no power.
    fn change(&self, change: impl FnOnce(&mut FileState)) -> io::Result<()> {
        let mut state = self.state();
        if state.changes_left.load(Ordering::Relaxed) == 0 {
            return Err(io::Error::other("the power is gone"));
        }
        state.changes_left.fetch_sub(1, Ordering::Relaxed);
        change(&mut state);
        Ok(())
    }
}

impl FileState {
    /// Makes those unsynced sectors durable that `survives` picks.
    fn flush(&mut self, mut survives: impl FnMut() -> bool) {
        self.durable.resize(self.content.len(), 0);
        for sector in std::mem::take(&mut self.unsynced_sectors) {
            let range = sector * SECTOR..((sector + 1) * SECTOR).min(self.content.len());
            if !range.is_empty() && survives() {
                self.durable[range.clone()].copy_from_slice(&self.content[range]);
            }
        }
    }
}

impl redb::StorageBackend for SimulatedFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.state().content.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.state();
        let start = offset as usize;
        let bytes = state.content.get(start..start + out.len()).ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.change(|state| state.content.resize(len as usize, 0))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.change(|state| state.flush(|| true))?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let start = offset as usize;
        let end = start + data.len();
        self.change(|state| {
            state.content[start..end].copy_from_slice(data);
            state.unsynced_sectors.extend(start / SECTOR..end.div_ceil(SECTOR));
        })?;
        Ok(())
    }
}
