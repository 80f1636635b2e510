//! Notices a file server that has stopped answering. A system call on its share may never return, and cannot be timed out.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// How many calls are waiting, and since when none of them has returned.
static WAITING: Mutex<Option<(usize, Instant)>> = Mutex::new(None);

/// Runs a call on a store's directory.
pub(crate) fn watched<T>(call: impl FnOnce() -> T) -> T {
    WAITING.lock().get_or_insert((0, Instant::now())).0 += 1;
    let result = call();
    let mut waiting = WAITING.lock();
    *waiting = waiting.filter(|(calls, _)| *calls > 1).map(|(calls, _)| (calls - 1, Instant::now()));
    result
}

pub(crate) fn duration() -> Duration {
    WAITING.lock().map_or(Duration::ZERO, |(_, since)| since.elapsed())
}
