//! Replaces files atomically: the content is written under a staging name, which is then renamed. A reader sees the old
//! content or the new, and a failed write leaves nothing behind that would keep a full disk full.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The mode of a file that only its owner can read.
pub const PRIVATE: u32 = 0o600;
/// The mode of a file whose readers the umask decides.
pub const SHARED: u32 = 0o666;

/// What a power failure may do to a file that has just been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// It may be damaged, so its reader has to check it.
    Unsynced,
    /// It has the old content or the new.
    Intact,
    /// It has the new content.
    Durable,
}

/// The new content of a file. It is discarded unless it is committed.
#[derive(Debug)]
pub struct AtomicFile {
    file: File,
    staging: PathBuf,
    path: PathBuf,
    is_committed: bool,
}

/// Replaces a file that has one writer at a time; see [`AtomicFile::create`].
pub fn write(path: &Path, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    AtomicFile::create(path, mode)?.commit_with(content, durability)
}

/// Syncs the parent directory, without which a new name may not survive a power failure.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

impl AtomicFile {
    /// Stages at `PATH.new`, so that the next write reuses what a crash has left. Only for a file that has
    /// one writer at a time.
    pub fn create(path: &Path, mode: u32) -> io::Result<Self> {
        Self::create_at(path.with_added_extension("new"), path, mode)
    }

    /// Like [`Self::create`], with another staging name in the same file system.
    pub fn create_at(staging: PathBuf, path: &Path, mode: u32) -> io::Result<Self> {
        let file = File::options().write(true).create(true).truncate(true).mode(mode).open(&staging)?;
        Ok(Self { file, staging, path: path.to_owned(), is_committed: false })
    }

    /// Stages a [`PRIVATE`] file under a random name, for a directory in which users and other processes have files.
    pub fn create_unique(path: &Path) -> io::Result<Self> {
        let (file, staging) = tempfile::NamedTempFile::new_in(parent(path))?.keep()?;
        Ok(Self { file, staging, path: path.to_owned(), is_committed: false })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Where the new content can be checked before it is committed.
    pub fn staging_path(&self) -> &Path {
        &self.staging
    }

    /// Appends `content`, and commits.
    pub fn commit_with(mut self, content: &[u8], durability: Durability) -> io::Result<()> {
        self.file.write_all(content)?;
        self.commit(durability)
    }

    pub fn commit(mut self, durability: Durability) -> io::Result<()> {
        if durability != Durability::Unsynced {
            self.file.sync_all()?;
        }
        fs::rename(&self.staging, &self.path)?;
        self.is_committed = true;
        if durability == Durability::Durable {
            sync_parent(&self.path)?;
        }
        Ok(())
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if !self.is_committed {
            // The caller reports the error that has led here.
            let _ = fs::remove_file(&self.staging);
        }
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn a_write_replaces_the_file_and_what_a_crash_has_left() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key.pem");
        fs::write(&path, "old").unwrap();
        let crashed = AtomicFile::create(&path, PRIVATE).unwrap();
        crashed.file().write_all(b"longer than the next").unwrap();
        std::mem::forget(crashed);
        assert_eq!(fs::read(&path).unwrap(), b"old");

        write(&path, b"new", PRIVATE, Durability::Durable).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, PRIVATE);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }

    #[test]
    fn a_failed_write_leaves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("taken");
        fs::create_dir(&path).unwrap();
        assert!(write(&path, b"new", SHARED, Durability::Intact).is_err());
        drop(AtomicFile::create_unique(&path).unwrap());
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }

    #[test]
    fn unique_writers_touch_neither_each_other_nor_a_users_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        fs::write(path.with_extension("new"), "mine").unwrap();
        let first = AtomicFile::create_unique(&path).unwrap();
        AtomicFile::create_unique(&path).unwrap().commit_with(b"second", Durability::Unsynced).unwrap();
        first.commit_with(b"first", Durability::Unsynced).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(fs::read(path.with_extension("new")).unwrap(), b"mine");
    }
}
