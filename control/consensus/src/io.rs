//! The thread that writes votes and log entries to disk, in order. It batches all waiting writes
//! into one fsync.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::api::{OnFatal, StoreError};
use crate::driver::Input;
use crate::inbox::Inbox;
use crate::raft::Health;
use crate::store::{LogStore, Write};

/// How often the disk is checked for free space while nothing is written.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A disk counts as full when less than this is left above the reserve, so that the commands accepted by then still
/// fit.
const HEADROOM_BYTES: usize = 8 << 20;

/// Runs until all senders are gone. After an error it acknowledges nothing more, because the
/// contents of the disk are unknown.
pub(crate) fn run(
    mut store: Box<dyn LogStore>,
    writes: Receiver<Write>,
    driver: Inbox,
    on_fatal: OnFatal,
    health: Arc<Health>,
) {
    while let Some(batch) = next_batch(store.as_ref(), &writes, &health) {
        match write_all(store.as_mut(), batch) {
            Ok(last) => driver.deliver(Input::Persisted(last)),
            Err(error) => {
                on_fatal(&describe(&error));
                return driver.post(Input::Stop);
            }
        }
    }
}

/// Waits for the next writes, and until the disk has space for them. Meanwhile this server behaves like one whose disk
/// hangs: it votes for nobody, transfers leadership if there is another voter, and continues once there is space again.
fn next_batch(store: &dyn LogStore, writes: &Receiver<Write>, health: &Health) -> Option<Vec<Write>> {
    let mut batch = Vec::new();
    loop {
        if batch.is_empty() {
            check_space(store, health);
        } else if may_write(store, &batch) {
            return Some(batch);
        } else {
            set_full(health, true);
        }
        match writes.recv_timeout(SPACE_CHECK_INTERVAL) {
            Ok(write) => batch.extend([write].into_iter().chain(writes.try_iter())),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return None,
        }
    }
}

/// Elections may use the reserve, because consistent reads need a leader.
fn may_write(store: &dyn LogStore, batch: &[Write]) -> bool {
    let has_no_command = || batch.iter().flat_map(|write| &write.entries).all(|entry| entry.data.is_empty());
    store.has_space(batch.iter().map(Write::bytes).sum()) || has_no_command() && store.has_space_for_election()
}

/// Records whether the disk is too full for further commands.
pub(crate) fn check_space(store: &dyn LogStore, health: &Health) {
    set_full(health, !store.has_space(HEADROOM_BYTES));
}

fn set_full(health: &Health, is_full: bool) {
    if health.disk_is_full.swap(is_full, Ordering::Relaxed) == is_full {
        return;
    }
    *health.disk_filled_at.lock() = is_full.then(Instant::now);
    if is_full {
        tracing::error!("the disk is full; writes are suspended until space is freed");
    } else {
        tracing::info!("disk space is available again; writes resumed");
    }
}

/// Writes and syncs the batch. Returns the id of its last write.
fn write_all(store: &mut dyn LogStore, batch: Vec<Write>) -> Result<u64, StoreError> {
    let last = batch.last().map_or(0, |write| write.id);
    batch.into_iter().try_for_each(|write| store.write(write))?;
    store.sync()?;
    Ok(last)
}

fn describe(error: &StoreError) -> String {
    format!("{}. The state of the log on disk is unknown; restart the server to reload it", with_cause(error))
}

pub(crate) fn with_cause(error: &StoreError) -> String {
    let cause = std::error::Error::source(error).map(|cause| format!(": {cause}")).unwrap_or_default();
    format!("{error}{cause}")
}
