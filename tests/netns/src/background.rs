//! Work in a namespace that runs until it is stopped.

use crate::machine::{Machine, enter};
use anyhow::{Context, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

/// A thread in a machine's namespace. Dropping it tells it to stop.
pub struct Background<T> {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Option<Result<T>>>>,
}

impl<T: Send + 'static> Background<T> {
    pub fn start(machine: &Machine, work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static) -> Result<Self> {
        let stop = Arc::<AtomicBool>::default();
        let reply = Arc::clone(&stop);
        Ok(Self { stop, thread: Some(enter(&machine.path(), move || work(&reply))?) })
    }

    /// Tells the work to stop, and does not wait for that.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Stops the work, and returns its result.
    pub fn finish(mut self) -> Result<T> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("it was finished before")?;
        thread.join().ok().flatten().context("a thread of the load panicked")?
    }
}

impl<T> Drop for Background<T> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
