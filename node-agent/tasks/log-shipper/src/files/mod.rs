//! Follows the log files of all allocations for one sink.

mod checkpoint;
mod cursor;
mod follower;
mod lines;
mod log_dir;
#[cfg(test)]
mod tests;
mod watcher;

use crate::record::{AllocLogs, Chunk};
use checkpoint::Checkpoint;
use follower::Follower;
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use watcher::Watcher;

/// A batch is full at either limit. The reads of its last allocation may exceed them.
const BATCH_BYTES: usize = 512 << 10;
const BATCH_LINES: usize = 2048;
/// For directories that do not exist yet, cannot be watched or could not be read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct LogFiles {
    sink: String,
    allocs_dir: PathBuf,
    /// `None` if the user has too many inotify instances.
    watcher: Option<Watcher>,
    /// In the order in which they are read next.
    entries: VecDeque<Entry>,
}

struct Entry {
    alloc_id: String,
    follower: Follower,
    watch: Option<i32>,
    /// Whether the directory has to be listed, whatever the watcher says.
    is_stale: bool,
    /// Whether the last access failed.
    is_failing: bool,
}

impl LogFiles {
    /// Must be called in a runtime.
    pub fn new(sink: String, allocs_dir: PathBuf) -> Self {
        let watcher = Watcher::new().inspect_err(warn_unwatched).ok();
        Self { sink, allocs_dir, watcher, entries: VecDeque::new() }
    }

    pub fn follow(&mut self, alloc: AllocLogs) {
        if !self.follows(&alloc.id) {
            let alloc_id = alloc.id.clone();
            let follower = Follower::new(alloc, &self.allocs_dir, &self.sink);
            self.entries.push_back(Entry { alloc_id, follower, watch: None, is_stale: true, is_failing: false });
        }
    }

    pub fn finish(&mut self, alloc_id: &str) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.alloc_id == alloc_id) {
            (entry.follower.has_ended, entry.is_stale) = (true, true);
        }
    }

    /// Finishes the allocations that have a checkpoint, but are not followed.
    pub fn finish_forgotten(&mut self) {
        for dir in self.allocs_dir.read_dir().into_iter().flatten().flatten() {
            let id = dir.file_name().to_string_lossy().into_owned();
            if !self.follows(&id)
                && let Some(Checkpoint { alloc, .. }) = Checkpoint::load(&dir.path(), &self.sink)
                && alloc.id == id
            {
                self.follow(alloc);
                self.finish(&id);
            }
        }
    }

    /// Notices new directories and output, but reads none.
    pub fn refresh(&mut self) {
        let changes = self.watcher.as_ref().map(Watcher::take_changes).unwrap_or_default();
        for entry in &mut self.entries {
            if entry.follower.dir.is_none() && entry.follower.open() {
                let watch =
                    self.watcher.as_ref().zip(entry.follower.dir.as_ref()).map(|(watcher, dir)| watcher.add(dir));
                entry.watch = watch.and_then(|watch| watch.inspect_err(warn_unwatched).ok());
                entry.is_stale = true;
                // The next agent ships what this one does not get to, even if it no longer knows the allocation.
                entry.save(&self.sink);
            }
            if entry.is_stale || entry.watch.is_none_or(|watch| changes.include(watch)) {
                let refreshed = entry.follower.refresh();
                entry.is_stale = refreshed.is_err();
                if entry.is_stale {
                    entry.note(refreshed);
                }
            }
        }
    }

    /// Reads the next batch, from each allocation in turn. Call [`Self::commit`] once it is delivered.
    pub fn read(&mut self, now: Instant) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        let mut lines = 0;
        let mut bytes = 0;
        // How many allocations in a row have had nothing.
        let mut idle = 0;
        while idle < self.entries.len() && lines < BATCH_LINES && bytes < BATCH_BYTES {
            let entry = &mut self.entries[0];
            let before = chunks.len();
            let read = entry.follower.read(now, &mut chunks);
            if !entry.is_stale {
                entry.note(read);
            }
            self.entries.rotate_left(1);
            idle = if chunks.len() == before { idle + 1 } else { 0 };
            for line in chunks[before..].iter().flat_map(|chunk| &chunk.lines) {
                (lines, bytes) = (lines + 1, bytes + line.text.len());
            }
        }
        chunks
    }

    /// Records that everything read so far is delivered, and lets go of allocations that have nothing more.
    pub fn commit(&mut self, now: Instant) {
        self.entries.retain_mut(|entry| {
            entry.save(&self.sink);
            let is_done = entry.follower.has_ended && !entry.is_stale && entry.follower.due_at(now).is_none();
            if let (true, Some(watcher), Some(watch)) = (is_done, &self.watcher, entry.watch) {
                watcher.remove(watch);
            }
            !is_done
        });
    }

    /// When to read again even if [`Self::changed`] reports nothing.
    pub fn due_at(&self, now: Instant) -> Option<Instant> {
        let readable = self.entries.iter().filter(|entry| !entry.is_failing);
        readable.filter_map(|entry| entry.follower.due_at(now)).chain(self.poll_at(now)).min()
    }

    /// When to refresh again even if [`Self::changed`] reports nothing.
    pub fn poll_at(&self, now: Instant) -> Option<Instant> {
        let is_polled = |entry: &Entry| entry.watch.is_none() || entry.is_stale || entry.is_failing;
        self.entries.iter().any(is_polled).then(|| now + POLL_INTERVAL)
    }

    /// Waits until a directory may have changed. Cancel safe.
    pub async fn changed(&self) {
        match &self.watcher {
            Some(watcher) => watcher.wait().await,
            None => std::future::pending().await,
        }
    }

    pub fn backlog_bytes(&self) -> u64 {
        self.entries.iter().fold(0, |sum, entry| sum.saturating_add(entry.follower.backlog_bytes()))
    }

    fn follows(&self, alloc_id: &str) -> bool {
        self.entries.iter().any(|entry| entry.alloc_id == alloc_id)
    }
}

impl Entry {
    fn save(&mut self, sink: &str) {
        if let Err(error) = self.follower.save(sink) {
            tracing::debug!(alloc = self.alloc_id, %error, "failed to save a checkpoint; a restart would repeat lines");
        }
    }

    /// Logs the first of a series of failures.
    fn note(&mut self, result: io::Result<()>) {
        if let (false, Err(error)) = (self.is_failing, &result) {
            tracing::warn!(alloc = self.alloc_id, %error, "failed to read task logs; will retry");
        }
        self.is_failing = result.is_err();
    }
}

fn warn_unwatched(error: &io::Error) {
    tracing::warn!(%error, "failed to watch task logs, polling instead; raise the limits in sysctl fs.inotify");
}
