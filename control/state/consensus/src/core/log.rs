//! The log as raft-rs reads it: an in-memory copy of what the store was told to write.

use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::store::{LogBase, StoredState};

/// A snapshot of up to this size is cheap to write, so it is never postponed.
const CHEAP_SNAPSHOT_BYTES: usize = 4 << 20;
/// Estimated size of an entry's fixed fields.
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// The in-memory log. It may be ahead of the disk: whoever relies on an entry being durable must
/// wait until its write is acknowledged.
pub(super) struct Log {
    /// The hard state at the start, which is the only time that raft-rs asks for it.
    hard_state: HardState,
    snapshot: Snapshot,
    base: LogBase,
    /// The entries after `base`, without gaps. The first ones may be covered by the snapshot, too.
    entries: VecDeque<Entry>,
    /// Size of all entries.
    bytes: usize,
    /// Size of the entries that the snapshot does not cover.
    bytes_since_snapshot: usize,
    /// See [`super::CoreConfig::snapshot_bytes`].
    snapshot_bytes: fn(&[u8]) -> usize,
}

impl Log {
    pub(super) fn new(stored: StoredState, snapshot_bytes: fn(&[u8]) -> usize) -> Log {
        let mut log = Log {
            snapshot_bytes,
            bytes: stored.entries.iter().map(entry_bytes).sum(),
            bytes_since_snapshot: 0,
            hard_state: stored.hard_state,
            snapshot: stored.snapshot.unwrap_or_default(),
            base: stored.base,
            entries: stored.entries.into(),
        };
        log.recount_bytes_since_snapshot();
        log
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a due snapshot can be postponed, because the last one is large and the commands since then are smaller.
    /// This keeps the cost of snapshots in proportion to what is written.
    pub(super) fn snapshot_can_wait(&self) -> bool {
        let bytes = (self.snapshot_bytes)(&self.snapshot.data);
        bytes > CHEAP_SNAPSHOT_BYTES && self.bytes_since_snapshot < bytes
    }

    pub(super) fn snapshot_index(&self) -> u64 {
        self.snapshot.get_metadata().index
    }

    /// The membership as of the snapshot.
    pub(super) fn conf_state(&self) -> ConfState {
        self.snapshot.get_metadata().get_conf_state().clone()
    }

    pub(super) fn base(&self) -> LogBase {
        self.base
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }

    /// Appends entries, after removing all existing ones from the first new index on.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let kept = first.index.saturating_sub(self.base.index + 1) as usize;
        // Replaced entries were never committed, so no snapshot covers them.
        let dropped: usize = self.entries.drain(kept.min(self.entries.len())..).map(|entry| entry_bytes(&entry)).sum();
        let added: usize = entries.iter().map(entry_bytes).sum();
        self.bytes = self.bytes - dropped + added;
        self.bytes_since_snapshot = self.bytes_since_snapshot.saturating_sub(dropped) + added;
        self.entries.extend(entries.iter().cloned());
    }

    /// Replaces the whole log by a snapshot from the leader.
    pub(super) fn install(&mut self, snapshot: Snapshot) {
        self.base = LogBase { index: snapshot.get_metadata().index, term: snapshot.get_metadata().term };
        self.entries.clear();
        self.bytes = 0;
        self.bytes_since_snapshot = 0;
        self.snapshot = snapshot;
    }

    /// Stores this server's own snapshot and drops entries that it covers, except the last
    /// `trailing` ones as far as they fit into `bytes_max`. Returns the new base.
    pub(super) fn compact(&mut self, snapshot: Snapshot, trailing: u64, bytes_max: usize) -> LogBase {
        let snapshot_index = snapshot.get_metadata().index;
        self.snapshot = snapshot;
        while let Some(entry) = self.entries.front() {
            let is_covered = entry.index <= snapshot_index;
            // Trailing entries let a follower that lags a little catch up without a snapshot.
            let is_trailing = entry.index + trailing > snapshot_index && self.bytes <= bytes_max;
            if !is_covered || is_trailing {
                break;
            }
            self.base = LogBase { index: entry.index, term: entry.term };
            self.bytes -= entry_bytes(entry);
            self.entries.pop_front();
        }
        self.recount_bytes_since_snapshot();
        self.base
    }

    fn recount_bytes_since_snapshot(&mut self) {
        let covered = self.snapshot_index();
        let since = self.entries.iter().rev().take_while(|entry| entry.index > covered);
        self.bytes_since_snapshot = since.map(entry_bytes).sum();
    }

    fn last(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }

    fn get(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.base.index + 1)?;
        self.entries.get(offset as usize)
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state, self.conf_state()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.index {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let first_index = self.base.index + 1;
        let offsets = (low - first_index) as usize..(high - first_index) as usize;
        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in self.entries.range(offsets) {
            bytes += entry_bytes(entry) as u64;
            // The first entry is returned whatever its size; otherwise a large entry could never be sent.
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.base.index {
            return Ok(self.base.term);
        }
        if index < self.base.index {
            return Err(StorageError::Compacted.into());
        }
        self.get(index).map(|entry| entry.term).ok_or(StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let index = self.snapshot_index();
        let members = self.snapshot.get_metadata().get_conf_state();
        // The receiver would ignore a snapshot that does not list it. raft-rs asks again later, when the membership
        // change has caused a newer one.
        let knows_receiver = members.voters.contains(&to) || members.learners.contains(&to);
        if index == 0 || index < request_index || !knows_receiver {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(self.snapshot.clone())
    }
}

fn entry_bytes(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + ENTRY_OVERHEAD_BYTES
}
