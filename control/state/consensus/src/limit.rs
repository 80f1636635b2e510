//! A counting limit that many threads share. It bounds the requests and messages that wait for the driver.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub(crate) struct Limit {
    in_use: Arc<AtomicUsize>,
    max: usize,
}

/// One place within a [`Limit`]. Dropping it frees the place.
pub(crate) struct Permit {
    in_use: Arc<AtomicUsize>,
}

impl Limit {
    pub(crate) fn new(max: usize) -> Limit {
        Limit { in_use: Arc::default(), max }
    }

    /// Returns `None` if all places are taken.
    pub(crate) fn try_acquire(&self) -> Option<Permit> {
        let in_use_before = self.in_use.fetch_add(1, Ordering::Relaxed);
        // Over the limit, the permit is dropped at once, which undoes the increment.
        let permit = Permit { in_use: Arc::clone(&self.in_use) };
        (in_use_before < self.max).then_some(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.in_use.fetch_sub(1, Ordering::Relaxed);
    }
}
