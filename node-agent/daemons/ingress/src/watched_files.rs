//! Notices when files that the settings name have changed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The inode, size and change time of each file, or `None` if it is missing.
#[derive(PartialEq, Eq)]
pub struct WatchedFiles(Vec<Option<(u64, u64, i64, i64)>>);

impl WatchedFiles {
    /// Call this before reading the files, so that a change in between is seen later.
    pub fn of<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Self {
        let version =
            |path| fs::metadata(path).ok().map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec()));
        Self(paths.into_iter().map(version).collect())
    }

    /// Returns whether the files differ from those of the last call.
    pub fn update<'a>(&mut self, paths: impl IntoIterator<Item = &'a PathBuf>) -> bool {
        let earlier = std::mem::replace(self, Self::of(paths));
        earlier != *self
    }
}
