//! Tells which log directories have changed, so that idle tasks cost nothing.

use super::log_dir::LogDir;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use std::collections::BTreeSet;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub(super) struct Watcher(AsyncFd<OwnedFd>);

#[derive(Default)]
pub(super) struct Changes {
    watches: BTreeSet<i32>,
    /// The kernel has dropped events.
    is_incomplete: bool,
}

impl Watcher {
    #[expect(
        deprecated,
        reason = "its successor is unsafe for the sake of types that, unlike `OwnedFd`, may close early"
    )]
    pub fn new() -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        AsyncFd::with_interest(inotify, Interest::READABLE).map(Self)
    }

    pub fn add(&self, dir: &LogDir) -> io::Result<i32> {
        let events = WatchFlags::MODIFY | WatchFlags::CREATE | WatchFlags::DELETE;
        Ok(inotify::add_watch(&self.0, dir.stable_path(), events)?)
    }

    pub fn remove(&self, watch: i32) {
        // The kernel removes the watch of a deleted directory itself.
        let _ = inotify::remove_watch(&self.0, watch);
    }

    /// Waits until there may be changes.
    pub async fn wait(&self) {
        if let Ok(mut ready) = self.0.readable().await {
            ready.clear_ready();
        }
    }

    pub fn take_changes(&self) -> Changes {
        /// Tasks may write as fast as events are read.
        const EVENTS_MAX: usize = 16_384;
        let mut changes = Changes::default();
        let mut buffer = [MaybeUninit::uninit(); 16 << 10];
        let mut events = inotify::Reader::new(&self.0, &mut buffer);
        for _ in 0..EVENTS_MAX {
            let Ok(event) = events.next() else { return changes };
            changes.is_incomplete |= event.events().contains(ReadFlags::QUEUE_OVERFLOW);
            changes.watches.insert(event.wd());
        }
        Changes { is_incomplete: true, ..changes }
    }
}

impl Changes {
    pub fn include(&self, watch: i32) -> bool {
        self.is_incomplete || self.watches.contains(&watch)
    }
}
