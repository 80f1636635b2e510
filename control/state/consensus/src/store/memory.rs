//! A store in memory that behaves like a disk: writes that were not synced may be lost in a crash.

use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;

use super::{LogStore, StoredState, Write, journal};
use crate::api::StoreError;

/// A simulated disk. Clones share it, like successive processes on one machine.
#[derive(Clone, Default)]
pub struct MemoryStore {
    disk: Arc<Mutex<Disk>>,
}

#[derive(Default)]
struct Disk {
    durable: StoredState,
    buffered: VecDeque<Write>,
}

impl Disk {
    fn sync_first(&mut self, count: usize) {
        let count = count.min(self.buffered.len());
        for write in self.buffered.drain(..count) {
            self.durable.apply(write);
        }
    }
}

impl MemoryStore {
    /// Simulates a power failure. Of the writes that were not synced, the first `kept` survive.
    pub fn crash(&self, kept: usize) {
        let mut disk = self.disk();
        disk.sync_first(kept);
        disk.buffered.clear();
    }

    /// Simulates a power failure while the first `count` unsynced writes are being appended to the journal. `is_lost`
    /// decides for each sector whether it reached the disk. The writes survive if the real journal can read them.
    pub fn tear(&self, count: usize, is_lost: impl FnMut() -> bool) -> Result<(), StoreError> {
        let mut disk = self.disk();
        let batch: Vec<Write> = disk.buffered.drain(..).take(count).collect();
        let survivors = journal::simulate_torn_append(&batch, is_lost)
            .map_err(|error| StoreError::Damaged { path: "raft.journal".into(), what: error.to_string() })?;
        for write in survivors {
            disk.durable.apply(write);
        }
        Ok(())
    }

    /// Number of writes that a crash now could lose.
    pub fn unsynced(&self) -> usize {
        self.disk().buffered.len()
    }

    /// Makes the oldest `count` buffered writes durable, like an fsync that covers only the writes
    /// before it began.
    pub fn sync_first(&self, count: usize) {
        self.disk().sync_first(count);
    }

    /// What a restart after a power failure would find.
    pub fn durable(&self) -> StoredState {
        self.disk().durable.clone()
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock()
    }
}

impl LogStore for MemoryStore {
    fn load(&mut self) -> Result<StoredState, StoreError> {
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

impl StoredState {
    /// The reference for what a write means, against which the disk store is tested.
    pub(super) fn apply(&mut self, write: Write) {
        if let Some(snapshot_write) = write.snapshot {
            self.entries.retain(|entry| entry.index > snapshot_write.removes_up_to());
            self.base = snapshot_write.base;
            self.snapshot = Some(snapshot_write.snapshot);
        }
        if let Some(first) = write.entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend(write.entries);
        }
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
    }
}
