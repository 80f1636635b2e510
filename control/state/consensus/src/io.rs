//! The IO thread, which writes votes and log entries to disk in order. All writes that are waiting share one fsync.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::api::{OnFatal, StoreError};
use crate::driver::Input;
use crate::inbox::Inbox;
use crate::store::{LogStore, Write};

/// How often the disk is checked for free space while nothing is written.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A disk counts as full when less than this is left above the reserve, so that the commands accepted by then still
/// fit.
const HEADROOM_BYTES: usize = 8 << 20;

/// Owns the store while the server runs.
pub(crate) struct LogWriter {
    pub(crate) store: Box<dyn LogStore>,
    pub(crate) driver: Inbox,
    pub(crate) on_fatal: OnFatal,
    pub(crate) health: Arc<Health>,
}

impl LogWriter {
    /// Runs until the driver has stopped or a write has failed. After a failure nothing more is acknowledged, because
    /// the contents of the disk are unknown.
    pub(crate) fn run(mut self, writes: &Receiver<Write>) {
        while let Some(batch) = self.next_batch(writes) {
            match self.write_and_sync(batch) {
                Ok(last_id) => self.driver.deliver(Input::Persisted(last_id)),
                Err(error) => {
                    (self.on_fatal)(&format!(
                        "{}. The state of the log on disk is unknown; restart the server to reload it",
                        error.with_cause()
                    ));
                    self.driver.post(Input::Stop);
                    return;
                }
            }
        }
    }

    /// Waits for the next writes, and until the disk has space for them. Returns `None` once the driver has stopped.
    ///
    /// While writes wait for space, this server behaves like one whose disk hangs: it votes for nobody, transfers
    /// leadership if there is another voter, and continues once there is space again.
    fn next_batch(&self, writes: &Receiver<Write>) -> Option<Vec<Write>> {
        let mut batch = Vec::new();
        loop {
            if batch.is_empty() {
                self.health.check_disk_space(self.store.as_ref());
            } else if self.has_space_for(&batch) {
                return Some(batch);
            } else {
                self.health.set_disk_full(true);
            }
            match writes.recv_timeout(SPACE_CHECK_INTERVAL) {
                Ok(write) => {
                    batch.push(write);
                    batch.extend(writes.try_iter());
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        }
    }

    fn has_space_for(&self, batch: &[Write]) -> bool {
        if self.store.has_space(batch.iter().map(Write::bytes).sum()) {
            return true;
        }
        // A vote and a new leader's empty entry may use the reserve, because consistent reads need a leader.
        let has_commands = batch.iter().flat_map(|write| &write.entries).any(|entry| !entry.data.is_empty());
        !has_commands && self.store.has_space_for_election()
    }

    /// Returns the id of the batch's last write.
    fn write_and_sync(&mut self, batch: Vec<Write>) -> Result<u64, StoreError> {
        let last_id = batch.last().map_or(0, |write| write.id);
        for write in batch {
            self.store.write(write)?;
        }
        self.store.sync()?;
        Ok(last_id)
    }
}

/// Conditions that the threads report for metrics and health checks.
#[derive(Default)]
pub(crate) struct Health {
    pub(crate) disk_is_full: AtomicBool,
    /// When the disk became full; `None` while it has space.
    pub(crate) disk_filled_at: Mutex<Option<Instant>>,
    pub(crate) messages_refused: AtomicU64,
}

impl Health {
    /// Records whether the disk is too full for further commands.
    pub(crate) fn check_disk_space(&self, store: &dyn LogStore) {
        self.set_disk_full(!store.has_space(HEADROOM_BYTES));
    }

    fn set_disk_full(&self, is_full: bool) {
        let was_full = self.disk_is_full.swap(is_full, Ordering::Relaxed);
        if was_full == is_full {
            return;
        }
        *self.disk_filled_at.lock() = is_full.then(Instant::now);
        if is_full {
            tracing::error!("the disk is full; writes are suspended until space is freed");
        } else {
            tracing::info!("disk space is available again; writes resumed");
        }
    }
}
