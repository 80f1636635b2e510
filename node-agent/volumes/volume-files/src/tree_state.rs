//! Tells whether a tree has changed between two walks.

use crate::{Entry, FileError, Kind, Walk};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

/// A hash of the names in a tree, and of the sizes and change times of its files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TreeState(u64);

impl TreeState {
    pub fn of(root: &Path) -> Result<Self, FileError> {
        let mut state = Self::default();
        for entry in Walk::new(root)? {
            state.add(&entry?);
        }
        Ok(state)
    }

    pub fn add(&mut self, entry: &Entry) {
        let mut hasher = DefaultHasher::new();
        (self.0, &entry.path).hash(&mut hasher);
        // A directory's time also changes with a temporary file, such as that of a spool.
        if entry.kind == Kind::File {
            (entry.size, entry.changed).hash(&mut hasher);
        }
        self.0 = hasher.finish();
    }
}
