//! The shared feed of catalog changes: filled as commands are applied, and read by each client at its own pace.

use catalog::{Batch, Catalog, Feed, Lagged};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use tokio::sync::watch;

/// Number of changes kept, or fewer large ones. Each consists of two pointers to records, the newer of which the
/// catalog holds anyway.
const CHANGES_MAX: usize = 8192;

pub struct Events {
    feed: Mutex<Feed>,
    newest: watch::Sender<u64>,
}

/// A reader's position in the feed.
pub struct Reader {
    events: Arc<Events>,
    newest: watch::Receiver<u64>,
    seen: u64,
}

impl Events {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { feed: Mutex::new(Feed::new(CHANGES_MAX)), newest: watch::Sender::new(0) })
    }

    /// Records what changed between `older` and `newer`, as [`Feed::record`] does.
    pub fn record(&self, older: &Catalog, newer: &Catalog, bytes: usize) -> Option<Arc<Batch>> {
        self.change(|feed| feed.record(older, newer, bytes))
    }

    /// Empties the feed because the state at `index` came from a snapshot and not from commands
    /// that this server applied.
    pub(crate) fn reset(&self, index: u64) {
        self.change(|feed| feed.reset(index));
    }

    /// Reads from `index` on, or from the oldest batch that is left. With 0, reads only new batches.
    pub fn read_from(self: &Arc<Self>, index: u64) -> Reader {
        let newest = self.newest.subscribe();
        let seen = self.lock().start_position(index);
        Reader { events: Arc::clone(self), newest, seen }
    }

    /// Reads everything after `seen`. Fails if some of it is gone.
    pub fn read_after(self: &Arc<Self>, seen: u64) -> Result<Reader, Lagged> {
        let newest = self.newest.subscribe();
        self.lock().after(seen)?;
        Ok(Reader { events: Arc::clone(self), newest, seen })
    }

    fn change<T>(&self, change: impl FnOnce(&mut Feed) -> T) -> T {
        let (changed, newest) = {
            let mut feed = self.lock();
            (change(&mut feed), feed.newest())
        };
        self.newest.send_if_modified(|known| std::mem::replace(known, newest) != newest);
        changed
    }

    fn lock(&self) -> MutexGuard<'_, Feed> {
        self.feed.lock()
    }
}

impl Reader {
    /// Everything up to this index has been read.
    pub fn seen(&self) -> u64 {
        self.seen
    }

    /// Waits for the next batch. Cancelling the wait loses nothing.
    pub async fn next(&mut self) -> Result<Arc<Batch>, Lagged> {
        loop {
            self.newest.borrow_and_update();
            let batch = self.events.lock().after(self.seen)?.cloned();
            if let Some(batch) = batch {
                self.seen = batch.index;
                return Ok(batch);
            }
            if self.newest.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
