//! `raft.floor` holds this server's id, and a term and a snapshot index that the database must have reached.
//!
//! A server whose database is empty, truncated or restored from a backup could vote twice in one term, so such a
//! database is rejected. The floor is written after the database, so a crash never leaves it ahead.

use std::path::Path;

use super::{StoredState, Write, files};
use crate::api::StoreError;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Floor {
    term: u64,
    snapshot_index: u64,
}

impl Floor {
    /// Reads the floor of server `id`; `None` if the file does not exist.
    pub(super) fn read(path: &Path, id: u64) -> Result<Option<Floor>, StoreError> {
        let Some(content) = files::read(path)? else { return Ok(None) };
        let (fields, _) = content.as_chunks::<8>();
        let fields: Vec<u64> = fields.iter().copied().map(u64::from_le_bytes).collect();
        match fields[..] {
            [found, ..] if found != id => Err(StoreError::WrongServer { path: path.to_owned(), expected: id, found }),
            [_, term, snapshot_index] => Ok(Some(Floor { term, snapshot_index })),
            _ => Err(StoreError::Damaged { path: path.to_owned(), what: "it is truncated".to_owned() }),
        }
    }

    pub(super) fn write(self, path: &Path, id: u64) -> Result<(), StoreError> {
        let fields = [id, self.term, self.snapshot_index].map(u64::to_le_bytes);
        files::replace(path, fields.as_flattened())
    }

    /// The floor once `write` is on disk.
    pub(super) fn raised_by(mut self, write: &Write) -> Floor {
        if let Some(hard_state) = &write.hard_state {
            self.term = self.term.max(hard_state.term);
        }
        if let Some(snapshot_write) = &write.snapshot {
            self.snapshot_index = self.snapshot_index.max(snapshot_write.snapshot.get_metadata().index);
        }
        self
    }

    pub(super) fn is_reached_by(self, stored: &StoredState) -> bool {
        stored.hard_state.term >= self.term && stored.snapshot_index() >= self.snapshot_index
    }
}
