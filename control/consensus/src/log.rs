//! The log as raft-rs reads it: an in-memory copy of what the store was told to write.

use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::store::{Base, Loaded};

/// Up to this size, a state is cheap to write out, so a due snapshot is never postponed.
const CHEAP_SNAPSHOT_BYTES: usize = 4 << 20;

/// The in-memory log. It may be ahead of the disk: whoever relies on an entry being durable must
/// wait until its write is acknowledged.
pub(crate) struct Log {
    hard_state: HardState,
    snapshot: Snapshot,
    base: Base,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Size of the entries that the snapshot does not cover.
    bytes_since_snapshot: usize,
    state_bytes: fn(&[u8]) -> usize,
}

impl Log {
    pub(crate) fn new(loaded: Loaded, state_bytes: fn(&[u8]) -> usize) -> Log {
        let mut log = Log {
            state_bytes,
            bytes: loaded.entries.iter().map(size).sum(),
            bytes_since_snapshot: 0,
            hard_state: loaded.hard_state,
            snapshot: loaded.snapshot.unwrap_or_default(),
            base: loaded.base,
            entries: loaded.entries.into(),
        };
        log.count_since_snapshot();
        log
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a due snapshot can be postponed, because the state is larger than the commands
    /// logged since it was last written out.
    pub(crate) fn snapshot_can_wait(&self) -> bool {
        let bytes = (self.state_bytes)(&self.snapshot.data);
        bytes > CHEAP_SNAPSHOT_BYTES && self.bytes_since_snapshot < bytes
    }

    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot.get_metadata().index
    }

    pub(crate) fn conf_state(&self) -> ConfState {
        self.snapshot.get_metadata().get_conf_state().clone()
    }

    pub(crate) fn base(&self) -> Base {
        self.base
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }

    /// Appends entries, after removing all existing ones from the first new index on.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let kept = first.index.saturating_sub(self.base.index + 1) as usize;
        // Replaced entries were never committed, so no snapshot covers them.
        let dropped: usize = self.entries.drain(kept.min(self.entries.len())..).map(|entry| size(&entry)).sum();
        let added: usize = entries.iter().map(size).sum();
        self.bytes = self.bytes - dropped + added;
        self.bytes_since_snapshot = self.bytes_since_snapshot.saturating_sub(dropped) + added;
        self.entries.extend(entries.iter().cloned());
    }

    /// Replaces the whole log by a snapshot from the leader.
    pub(crate) fn install(&mut self, snapshot: Snapshot) {
        self.base = Base { index: snapshot.get_metadata().index, term: snapshot.get_metadata().term };
        self.entries.clear();
        (self.bytes, self.bytes_since_snapshot) = (0, 0);
        self.snapshot = snapshot;
    }

    /// Stores this server's own snapshot and drops entries that it covers, except the last
    /// `trailing` ones as far as they fit into `bytes_max`.
    pub(crate) fn compact(&mut self, snapshot: Snapshot, trailing: u64, bytes_max: usize) -> Base {
        let last_gone = snapshot.get_metadata().index;
        self.snapshot = snapshot;
        while let Some(entry) = self.entries.front() {
            let wanted = entry.index + trailing > last_gone && self.bytes <= bytes_max;
            if entry.index > last_gone || wanted {
                break;
            }
            self.base = Base { index: entry.index, term: entry.term };
            self.bytes -= size(entry);
            self.entries.pop_front();
        }
        self.count_since_snapshot();
        self.base
    }

    fn count_since_snapshot(&mut self) {
        let covered = self.snapshot_index();
        let since = self.entries.iter().rev().take_while(|entry| entry.index > covered);
        self.bytes_since_snapshot = since.map(size).sum();
    }

    fn last(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }

    fn at(&self, index: u64) -> Option<&Entry> {
        index.checked_sub(self.base.index + 1).and_then(|offset| self.entries.get(offset as usize))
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
        let range = (low - self.base.index - 1) as usize..(high - self.base.index - 1) as usize;
        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        // The first entry is returned whatever its size; otherwise a large entry could never be sent.
        let fits = |entry: &&Entry| {
            bytes += size(entry) as u64;
            bytes <= bytes_max || entry.index == low
        };
        Ok(self.entries.range(range).take_while(fits).cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.base.index {
            return Ok(self.base.term);
        }
        if index < self.base.index {
            return Err(StorageError::Compacted.into());
        }
        self.at(index).map(|entry| entry.term).ok_or(StorageError::Unavailable.into())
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
        let knows_receiver = members.voters.contains(&to) || members.learners.contains(&to);
        if index == 0 || index < request_index || !knows_receiver {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(self.snapshot.clone())
    }
}

fn size(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + 32
}
