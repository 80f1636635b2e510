//! The thread that writes votes and log entries to disk, in order. It batches all waiting writes
//! into one fsync.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use crate::api::{OnFatal, StoreError};
use crate::driver::Input;
use crate::inbox::Inbox;
use crate::raft::Signs;
use crate::store::{LogStore, Write};

/// How often a full disk is checked for free space.
const ROOM_INTERVAL: Duration = Duration::from_millis(200);

/// Runs until all senders are gone. After an error it acknowledges nothing more, because the
/// contents of the disk are unknown.
pub(crate) fn run(
    mut store: Box<dyn LogStore>,
    writes: Receiver<Write>,
    driver: Inbox,
    on_fatal: OnFatal,
    signs: Arc<Signs>,
) {
    while let Some(batch) = next_batch(store.as_ref(), &writes, &signs.disk_is_full) {
        match write_all(store.as_mut(), batch) {
            Ok(last) => driver.deliver(Input::Persisted(last)),
            Err(error) => {
                on_fatal(&describe(&error));
                return driver.post(Input::Stop);
            }
        }
    }
}

/// Waits for the next writes, and until the disk has room for them. Meanwhile this server behaves like one
/// whose disk hangs: it votes for nobody, hands over leadership if there is another voter, and continues once there is
/// space again.
fn next_batch(store: &dyn LogStore, writes: &Receiver<Write>, is_full: &AtomicBool) -> Option<Vec<Write>> {
    let mut batch = vec![writes.recv().ok()?];
    batch.extend(writes.try_iter());
    while !store.has_room(batch.iter().map(Write::bytes).sum()) {
        if !is_full.swap(true, Ordering::Relaxed) {
            tracing::error!("the disk is full: this server writes nothing until there is space again");
        }
        match writes.recv_timeout(ROOM_INTERVAL) {
            Ok(write) => batch.push(write),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return None,
        }
    }
    if is_full.swap(false, Ordering::Relaxed) {
        tracing::info!("the disk has space again: this server writes as before");
    }
    Some(batch)
}

/// Writes and syncs the batch. Returns the id of its last write.
fn write_all(store: &mut dyn LogStore, batch: Vec<Write>) -> Result<u64, StoreError> {
    let last = batch.last().map_or(0, |write| write.id);
    batch.into_iter().try_for_each(|write| store.write(write))?;
    store.sync()?;
    Ok(last)
}

fn describe(error: &StoreError) -> String {
    format!("{}. The log on disk is in doubt; the server reads it anew when it is started again", with_cause(error))
}

pub(crate) fn with_cause(error: &StoreError) -> String {
    let cause = std::error::Error::source(error).map(|cause| format!(": {cause}")).unwrap_or_default();
    format!("{error}{cause}")
}
