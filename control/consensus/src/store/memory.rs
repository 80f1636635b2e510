//! A store in memory that behaves like a disk: writes that were not synced may be lost in a crash.

use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;

use super::{Base, Loaded, LogStore, Write, journal};
use crate::api::StoreError;

/// A simulated disk. Clones share it, like successive processes on one machine.
#[derive(Clone, Default)]
pub struct MemoryStore {
    disk: Arc<Mutex<Disk>>,
}

#[derive(Default)]
struct Disk {
    durable: Loaded,
    buffered: VecDeque<Write>,
}

impl MemoryStore {
    /// Simulates a power failure. Of the writes that were not synced, the first `kept` survive.
    pub fn crash(&self, kept: usize) {
        let mut disk = self.disk();
        let kept = kept.min(disk.buffered.len());
        for write in disk.buffered.drain(..).take(kept).collect::<Vec<_>>() {
            disk.durable.apply(write);
        }
    }

    /// Simulates a power failure while the first `count` of these writes are appended to the journal, of which the
    /// disk then lacks the sectors that `is_lost` picks. Those survive that the journal's own reader finds.
    pub fn tear(&self, count: usize, is_lost: impl FnMut() -> bool) -> Result<(), StoreError> {
        let mut disk = self.disk();
        let batch: Vec<Write> = disk.buffered.drain(..).take(count).collect();
        let found = journal::torn(&batch, is_lost)
            .map_err(|error| StoreError::Damaged { path: "raft.journal".into(), what: error.to_string() })?;
        found.into_iter().for_each(|write| disk.durable.apply(write));
        Ok(())
    }

    /// Number of writes that a crash now could lose.
    pub fn unsynced(&self) -> usize {
        self.disk().buffered.len()
    }

    /// Makes the oldest `count` buffered writes durable, like an fsync that covers only the writes
    /// before it began.
    pub fn sync_first(&self, count: usize) {
        let mut disk = self.disk();
        let count = count.min(disk.buffered.len());
        for write in disk.buffered.drain(..count).collect::<Vec<_>>() {
            disk.durable.apply(write);
        }
    }

    /// What is durable.
    pub fn durable(&self) -> Loaded {
        self.disk().durable.clone()
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock()
    }
}

impl LogStore for MemoryStore {
    fn load(&mut self) -> Result<Loaded, StoreError> {
        Ok(self.durable())
    }

    fn write(&mut self, write: Write) -> Result<(), StoreError> {
        self.disk().buffered.push_back(write);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.sync_first(usize::MAX);
        Ok(())
    }
}

impl Loaded {
    pub(super) fn apply(&mut self, write: Write) {
        if let Some(taken) = write.snapshot {
            self.drop_entries(taken.base, taken.replaces_log);
            self.snapshot = Some(taken.snapshot);
        }
        if let Some(first) = write.entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend(write.entries);
        }
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
    }

    fn drop_entries(&mut self, base: Base, all: bool) {
        self.entries.retain(|entry| !all && entry.index > base.index);
        self.base = base;
    }
}
