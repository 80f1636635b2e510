//! The blobs of one namespace's pushed images that this node keeps for the cluster. Only the servers decide which of them
//! are removed, so they are apart from the images that tasks run.

use crate::blob::{self, Hashing, hex_of, verify};
use crate::budget::Budget;
use crate::error::Error;
use crate::pushed::{Chunks, consume};
use crate::store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

#[derive(Clone, Debug)]
pub struct BlobStore {
    store: Store,
    directory: PathBuf,
}

impl Store {
    /// `namespace` must be a valid name.
    pub fn blobs(&self, namespace: &str) -> BlobStore {
        BlobStore { store: self.clone(), directory: self.path("pushed").join(namespace) }
    }
}

impl BlobStore {
    /// By ID.
    pub fn sizes(&self) -> BTreeMap<String, u64> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.metadata().ok()?.len())))
            .collect()
    }

    pub fn open(&self, id: &str) -> Result<File, Error> {
        let path = self.path(id)?;
        File::open(&path).map_err(Error::io("open", &path))
    }

    /// Stores a blob durably, if its content has this ID and all blobs together stay within `bytes_max`.
    pub async fn receive(self, id: String, chunks: Chunks, bytes_max: u64) -> Result<(), Error> {
        consume(chunks, move |chunks| self.write(&id, chunks, bytes_max)).await
    }

    fn write(&self, id: &str, from: impl Read, bytes_max: u64) -> Result<(), Error> {
        let path = self.path(id)?;
        let room = || bytes_max.saturating_sub(self.sizes().values().sum());
        let settings = self.store.settings();
        let staging = self.store.stage()?;
        let staged = staging.path.join(id);

        let mut file = File::create(&staged).map_err(Error::io("create", &staged))?;
        let budget = Budget::new(&settings.root, settings.image_bytes_max);
        let size = match io::copy(&mut budget.meter(from).take(room().saturating_add(1)), &mut file) {
            Ok(size) if size > room() => return Err(Error::OverQuota(bytes_max)),
            Ok(size) => size,
            Err(error) if error.raw_os_error().is_some() => return Err(Error::io("write", &staged)(error)),
            Err(error) => return Err(Error::of_reader(error)),
        };
        let content = blob::decompress(File::open(&staged).map_err(Error::io("open", &staged))?)?;
        verify(id, &Hashing::new(content.take(settings.image_bytes_max)).finish()?)?;
        file.sync_all().map_err(Error::io("write", &staged))?;

        // Another upload may have ended meanwhile.
        let _lock = self.store.lock()?;
        if size > room() {
            return Err(Error::OverQuota(bytes_max));
        }
        let moved = fs::create_dir_all(&self.directory).and_then(|()| fs::rename(&staged, &path));
        moved.and_then(|()| File::open(&self.directory)?.sync_all()).map_err(Error::io("create", &path))
    }

    /// Makes a blob count as new, if it is here.
    pub fn touch(&self, id: &str) -> Result<(), Error> {
        let Ok(file) = self.open(id) else { return Ok(()) };
        file.set_modified(SystemTime::now()).map_err(Error::io("change", &self.directory))
    }

    /// Removes the other blobs that are older than `grace`.
    pub fn retain(&self, keep: &BTreeSet<String>, grace: Duration) -> Result<(), Error> {
        for id in self.sizes().keys().filter(|id| !keep.contains(*id)) {
            let path = self.directory.join(id);
            let age = fs::metadata(&path).and_then(|file| file.modified()).ok().and_then(|at| at.elapsed().ok());
            if age.is_some_and(|age| age >= grace) {
                fs::remove_file(&path).map_err(Error::io("remove", &path))?;
            }
        }
        Ok(())
    }

    fn path(&self, id: &str) -> Result<PathBuf, Error> {
        Ok(self.directory.join(hex_of(&format!("sha256:{id}"))?))
    }
}
