//! A state file on a disk with a volatile cache. If the process is killed, unsynced writes are lost
//! completely or in part, as in a power failure.

use agent_core::node::store::{Store, StoreError};
use agent_core::util::random::Jitter;
use parking_lot::{Mutex, MutexGuard};
use redb::{BackendError, Builder, StorageBackend};
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

#[derive(Debug)]
struct Disk {
    file: File,
    cache: Mutex<Cache>,
}

#[derive(Debug)]
struct Cache {
    seen: Vec<u8>,
    unsynced: Vec<Range<usize>>,
    random: Jitter,
}

pub fn open(path: &Path) -> Result<Store, StoreError> {
    let file = path.to_owned();
    // The store gets no real path, because reserving space there would bypass the cache.
    Store::with_backend(Path::new("a disk with a cache"), move || {
        Builder::new().create_with_backend(Disk::open(&file)?)
    })
}

impl Disk {
    fn open(path: &Path) -> io::Result<Self> {
        let mut file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let mut seen = Vec::new();
        file.read_to_end(&mut seen)?;
        let random = Jitter::seeded(u64::from(std::process::id()));
        Ok(Self { file, cache: Mutex::new(Cache { seen, unsynced: Vec::new(), random }) })
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock()
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.cache().seen.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let cache = self.cache();
        let at = offset as usize;
        out.copy_from_slice(cache.seen.get(at..at + out.len()).ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        let mut cache = self.cache();
        cache.seen.resize(length as usize, 0);
        if cache.random.fraction() < 0.5 { Ok(self.file.set_len(length)?) } else { Ok(()) }
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut cache = self.cache();
        self.file.set_len(cache.seen.len() as u64)?;
        for range in std::mem::take(&mut cache.unsynced) {
            // The range may have been truncated since.
            let bytes = cache.seen.get(range.clone()).unwrap_or_default();
            self.file.write_all_at(bytes, range.start as u64)?;
        }
        Ok(())
    }

    /// Some writes reach the disk immediately, even before earlier ones.
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut cache = self.cache();
        let at = offset as usize;
        let range = at..at + data.len();
        cache.seen.get_mut(range.clone()).ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?.copy_from_slice(data);
        if cache.random.fraction() < 0.5 {
            return Ok(self.file.write_all_at(data, offset)?);
        }
        cache.unsynced.push(range);
        Ok(())
    }
}
