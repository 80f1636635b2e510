//! Persistence of what a server must not forget: its vote, its log and its newest snapshot.
//!
//! [`LogStore`] takes ordered writes and is read only at the start. While the server runs, the log
//! is read from its in-memory copy ([`crate::log::Log`]), which a limit on the log's size keeps
//! small. The disk store and the memory store pass the same conformance tests.
//!
//! The data of a snapshot is opaque here. In production the state is in a file of its own
//! ([`states`]) and the snapshot holds only its size.

mod ballast;
mod crc;
mod direct;
mod disk;
mod files;
mod journal;
mod memory;
pub(crate) mod states;

#[cfg(test)]
mod conformance_tests;
#[cfg(test)]
mod corruption_tests;
#[cfg(test)]
mod power_loss_tests;

pub use disk::DiskStore;
pub use memory::MemoryStore;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
pub use states::{StateReader, StateWriter};

use crate::api::StoreError;
use crate::core::Position;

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
        let snapshot = self.snapshot.as_ref().map_or(0, |installed| installed.snapshot.data.len());
        snapshot + self.entries.iter().map(|entry| entry.data.len() + 64).sum::<usize>()
    }

    /// Whether this write removes nothing from the log, as its entries follow those of the one before.
    fn only_appends_to(&self, before: &Write) -> bool {
        let ends = before.entries.last().zip(self.entries.first());
        self.snapshot.is_none() && ends.is_some_and(|(last, first)| first.index == last.index + 1)
    }
}

/// A snapshot and its effect on the log: entries up to `base` are removed, and with `replaces_log`
/// all others, too.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotWrite {
    pub snapshot: Snapshot,
    pub base: Base,
    pub replaces_log: bool,
}

/// The last entry that was removed from the log. Its term is kept because Raft matches the next
/// entry against it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Base {
    pub index: u64,
    pub term: u64,
}

/// The contents of a store when it was opened.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Loaded {
    pub hard_state: HardState,
    /// `None` only if the server was neither bootstrapped nor contacted by a leader.
    pub snapshot: Option<Snapshot>,
    pub base: Base,
    pub entries: Vec<Entry>,
}

impl Loaded {
    pub fn is_new(&self) -> bool {
        *self == Loaded::default()
    }

    /// Describes an inconsistency in the loaded state, if there is one. Raft would panic on it or, worse, vote.
    pub fn inconsistency(&self) -> Option<&'static str> {
        let snapshot = self.snapshot.as_ref().map_or(0, |snapshot| snapshot.get_metadata().index);
        let last = self.base.index + self.entries.len() as u64;
        let terms: Vec<u64> = std::iter::once(self.base.term).chain(self.entries.iter().map(|e| e.term)).collect();
        if !self.entries.iter().zip(self.base.index + 1..).all(|(entry, index)| entry.index == index) {
            Some("the log has a gap")
        } else if !terms.is_sorted() || terms.last().is_some_and(|term| *term > self.hard_state.term) {
            Some("the terms of the log do not match the vote")
        } else if self.base.index > snapshot || snapshot > last {
            Some("the snapshot does not match the log")
        } else if self.hard_state.commit > last || self.hard_state.commit < snapshot {
            Some("the commit index does not match the log")
        } else {
            None
        }
    }
}

/// Durable storage for writes, in the order given.
pub trait LogStore: Send {
    /// Everything that was synced, by this process or an earlier one.
    fn load(&mut self) -> Result<Loaded, StoreError>;

    /// Whether the disk has space for `bytes` more without using its reserve. While it has not, nothing is written.
    fn has_space(&self, bytes: usize) -> bool {
        let _ = bytes;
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
        snapshot: Some(SnapshotWrite { snapshot, base: Base { index: 1, term: 1 }, replaces_log: true }),
        entries: Vec::new(),
    }
}
