//! Recent changes: a bounded ring with one batch per command. Readers keep a position in the ring
//! instead of a queue of their own, and a reader that falls too far behind gets [`Lagged`].
//! Readers can rely on getting every batch once, complete and in order, or an error.

use super::changes::{Change, WEIGHT_BYTES};
use crate::Catalog;
use std::collections::VecDeque;
use std::sync::Arc;

/// The changes made by one command.
#[derive(Debug, PartialEq, Eq)]
pub struct Batch {
    pub index: u64,
    pub changes: Vec<Change>,
}

/// The ring of recent batches.
#[derive(Clone, Debug)]
pub struct Feed {
    /// The batches, oldest first, each with its weight.
    batches: VecDeque<(Arc<Batch>, usize)>,
    /// The weight of all changes in the ring.
    weight: usize,
    weight_max: usize,
    /// Batches up to this index are no longer in the ring, or never were.
    floor: u64,
    newest: u64,
}

/// The reader fell behind the ring, or the state was replaced by a snapshot.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "events after index {seen} are no longer available: the reader was too slow, or the state was restored; \
     resubscribe for new events, then read the current state"
)]
pub struct Lagged {
    pub seen: u64,
}

impl Feed {
    /// Creates a ring that holds this many changes, or fewer large ones.
    pub fn new(weight_max: usize) -> Feed {
        Feed { batches: VecDeque::new(), weight: 0, weight_max, floor: 0, newest: 0 }
    }

    /// Records what changed between `older` and `newer`, the state after the command at `newer.index()`, which was
    /// encoded in this many bytes. Returns everything that changed, or `None` if nothing did. Readers of the ring get
    /// only the events among it.
    pub fn record(&mut self, older: &Catalog, newer: &Catalog, bytes: usize) -> Option<Arc<Batch>> {
        let index = newer.index().0;
        // After a restore, readers have to read the state again.
        if newer.restored_at() != older.restored_at() {
            self.reset(index);
            return None;
        }
        let changes = newer.changes_since(older);
        if changes.is_empty() {
            return None;
        }

        // The ring shares the batch if subscribers get it as it is. Otherwise it gets a batch of its own.
        let batch = Arc::new(Batch { index, changes });
        let is_event = |change: &&Change| change.is_event(newer);
        if batch.changes.iter().all(|change| is_event(&change) && !change.removes_alloc()) {
            self.push(Arc::clone(&batch), bytes);
        } else {
            let changes: Vec<Change> =
                batch.changes.iter().filter(is_event).map(|change| change.with_final_state(newer)).collect();
            if !changes.is_empty() {
                self.push(Arc::new(Batch { index, changes }), bytes);
            }
        }
        Some(batch)
    }

    fn push(&mut self, batch: Arc<Batch>, bytes: usize) {
        let weight = batch.changes.iter().map(Change::weight).sum::<usize>() + bytes / WEIGHT_BYTES;
        self.newest = batch.index;
        self.weight += weight;
        self.batches.push_back((batch, weight));
        // The newest batch is always kept, even if it alone exceeds the limit.
        while self.weight > self.weight_max
            && self.batches.len() > 1
            && let Some((oldest, weight)) = self.batches.pop_front()
        {
            self.weight -= weight;
            self.floor = oldest.index;
        }
    }

    /// Empties the ring because the state at `index` came from a snapshot and not from commands
    /// that this server applied.
    pub fn reset(&mut self, index: u64) {
        *self = Feed { floor: index, newest: index, ..Feed::new(self.weight_max) };
    }

    /// The index of the newest batch, or of the state from which readers have to start.
    pub fn newest(&self) -> u64 {
        self.newest
    }

    /// The value to pass to [`Feed::after`] for a reader that starts at `index`, or at the oldest batch that is left.
    /// With 0 the reader gets only new batches. A reader that resumes, and must learn of a gap, passes the last index
    /// that it has read instead.
    pub fn start_position(&self, index: u64) -> u64 {
        match index {
            0 => self.newest,
            index => (index - 1).max(self.floor),
        }
    }

    /// The first batch after `seen`, or `None` if there is none yet.
    pub fn after(&self, seen: u64) -> Result<Option<&Arc<Batch>>, Lagged> {
        if self.floor > seen {
            return Err(Lagged { seen });
        }
        let at = self.batches.partition_point(|(batch, _)| batch.index <= seen);
        Ok(self.batches.get(at).map(|(batch, _)| batch))
    }
}
