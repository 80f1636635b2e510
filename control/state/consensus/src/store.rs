//! Persistence of what a server must not forget: its vote, its log and its newest snapshot.
//!
//! A [`LogStore`] takes ordered writes and is read only at the start. While the server runs, the core reads the log
//! from its in-memory copy, which snapshots keep small. [`DiskStore`] and [`MemoryStore`] pass the same conformance
//! tests.
//!
//! A snapshot's `data` is opaque to a store. In production it is a placeholder that holds only the snapshot's size,
//! and the contents are in a file of their own ([`snapshots`]).
//!
//! | file in the data directory | module | holds |
//! |---|---|---|
//! | `raft.journal` | `journal` | the newest writes |
//! | `raft.redb` | `disk`, `tables` | older writes, and which part of the journal continues them |
//! | `raft.floor` | `floor` | a lower bound that detects a database which has gone back in time |
//! | `raft.ballast` | `ballast` | disk space for starting on a full disk |
//! | `snapshot-TERM-INDEX` | `snapshots` | the contents of a snapshot |
//! | `raft.lost` | `snapshots` | the mark that this disk has lost synced writes |

mod ballast;
mod crc;
mod direct;
mod disk;
mod files;
mod floor;
mod journal;
mod memory;
pub(crate) mod snapshots;
mod tables;

#[cfg(test)]
mod tests;

pub use disk::DiskStore;
pub use memory::MemoryStore;
pub use snapshots::{SnapshotFileReader, SnapshotFileWriter};

use std::iter::once;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};

use crate::api::StoreError;
use crate::core::Position;

/// Estimated size of an entry on disk, in addition to its data.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// One atomic write: its parts take effect together or not at all.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Write {
    /// Increases by one with each write. [`crate::Core::persisted`] takes the id of the last write
    /// that is on disk.
    pub id: u64,
    pub hard_state: Option<HardState>,
    pub snapshot: Option<SnapshotWrite>,
    /// Replaces everything in the log from the first of these entries on.
    pub entries: Vec<Entry>,
}

impl Write {
    /// Approximate size on disk.
    pub(crate) fn bytes(&self) -> usize {
        let snapshot_bytes = self.snapshot.as_ref().map_or(0, |write| write.snapshot.data.len());
        let entry_bytes: usize = self.entries.iter().map(|entry| entry.data.len() + ENTRY_OVERHEAD_BYTES).sum();
        snapshot_bytes + entry_bytes
    }

    /// Whether this write removes nothing from the log, because its entries directly follow those of `previous`.
    fn only_appends_to(&self, previous: &Write) -> bool {
        match (previous.entries.last(), self.entries.first()) {
            (Some(last), Some(first)) => self.snapshot.is_none() && first.index == last.index + 1,
            _ => false,
        }
    }
}

/// A snapshot and its effect on the log.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotWrite {
    pub snapshot: Snapshot,
    /// The entries up to this one are removed.
    pub base: LogBase,
    /// Whether all other entries are removed too, as they are for a snapshot from the leader.
    pub replaces_log: bool,
}

impl SnapshotWrite {
    /// Entries up to and including this index are removed.
    fn removes_up_to(&self) -> u64 {
        if self.replaces_log { u64::MAX } else { self.base.index }
    }
}

/// The last entry that was removed from the log. Its term is kept because Raft matches the next
/// entry against it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogBase {
    pub index: u64,
    pub term: u64,
}

impl LogBase {
    /// The base is stored as an entry without data, which has both fields.
    fn to_entry(self) -> Entry {
        Entry { index: self.index, term: self.term, ..Entry::default() }
    }

    fn from_entry(entry: &Entry) -> LogBase {
        LogBase { index: entry.index, term: entry.term }
    }
}

/// The contents of a store when it was opened.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredState {
    pub hard_state: HardState,
    /// `None` only if the server was neither bootstrapped nor contacted by a leader.
    pub snapshot: Option<Snapshot>,
    pub base: LogBase,
    pub entries: Vec<Entry>,
}

impl StoredState {
    /// Whether nothing has ever been written.
    pub fn is_new(&self) -> bool {
        *self == StoredState::default()
    }

    /// Describes an inconsistency, if there is one. raft-rs would panic on it or, worse, vote.
    pub fn inconsistency(&self) -> Option<&'static str> {
        let are_consecutive = self.entries.iter().zip(self.base.index + 1..).all(|(entry, index)| entry.index == index);
        if !are_consecutive {
            return Some("the log has a gap");
        }
        let entry_terms = self.entries.iter().map(|entry| entry.term);
        if !once(self.base.term).chain(entry_terms).chain(once(self.hard_state.term)).is_sorted() {
            return Some("the terms of the log do not match the vote");
        }
        if !(self.base.index..=self.last_index()).contains(&self.snapshot_index()) {
            return Some("the snapshot does not match the log");
        }
        if !(self.snapshot_index()..=self.last_index()).contains(&self.hard_state.commit) {
            return Some("the commit index does not match the log");
        }
        None
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }

    /// 0 if there is no snapshot.
    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |snapshot| snapshot.get_metadata().index)
    }
}

/// Durable storage for writes, in the order given.
pub trait LogStore: Send {
    /// Everything that was synced, by this process or an earlier one.
    fn load(&mut self) -> Result<StoredState, StoreError>;

    /// Whether the disk has space for this many more bytes without using its reserve. Writes wait until it has.
    fn has_space(&self, _bytes: usize) -> bool {
        true
    }

    /// Whether a vote and a new leader's empty entry fit, if they may use the reserve.
    fn has_space_for_election(&self) -> bool {
        true
    }

    /// Accepts a write. It may be lost until [`LogStore::sync`] has returned.
    fn write(&mut self, write: Write) -> Result<(), StoreError>;

    /// Makes all earlier writes durable. After an error the contents of the disk are unknown, and
    /// the process must end.
    fn sync(&mut self) -> Result<(), StoreError>;
}

/// The log position at which every group begins.
pub(crate) const GENESIS: Position = Position { index: 1, term: 1 };

/// The write that bootstraps a group. It contains a snapshot, from which servers that join later learn the first
/// voters.
pub fn genesis(voters: &[u64], data: Vec<u8>) -> Write {
    let conf_state = ConfState { voters: voters.to_vec(), ..ConfState::default() };
    let metadata = SnapshotMetadata { conf_state: Some(conf_state), index: GENESIS.index, term: GENESIS.term };
    let snapshot = Snapshot { data, metadata: Some(metadata) };
    Write {
        id: 0,
        hard_state: Some(HardState { term: 1, vote: 0, commit: 1 }),
        snapshot: Some(SnapshotWrite { snapshot, base: LogBase { index: 1, term: 1 }, replaces_log: true }),
        entries: Vec::new(),
    }
}
