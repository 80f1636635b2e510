//! Starts this crate's threads, and makes a panic in any of them fatal.
//!
//! raft-rs asserts its invariants. After such a panic the server must not keep serving without Raft.

use std::thread::{self, JoinHandle};

use crate::api::{OnFatal, StartError};

/// Says that Raft has to stop on this server. If a failure is the reason, `on_fatal` has been called already.
pub(crate) struct Stop;

/// Starts a thread whose panic is reported through `on_fatal`.
pub(crate) fn spawn(
    name: &'static str,
    on_fatal: &OnFatal,
    body: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, StartError> {
    let on_fatal = on_fatal.clone();
    let guarded_body = move || {
        let _panic_guard = PanicGuard { name, on_fatal: &on_fatal };
        body();
    };
    thread::Builder::new().name(name.to_owned()).spawn(guarded_body).map_err(StartError::Thread)
}

/// Calls `on_fatal` if it is dropped by a panic.
pub(crate) struct PanicGuard<'f> {
    pub(crate) name: &'static str,
    pub(crate) on_fatal: &'f OnFatal,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            (self.on_fatal)(&format!("thread {} panicked; its message is above", self.name));
        }
    }
}
