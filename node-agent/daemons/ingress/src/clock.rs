//! The time to the second, which each worker thread keeps so that requests need not ask for it.

use std::cell::{Cell, RefCell};
use std::sync::OnceLock;
use std::time::{Instant, SystemTime};

thread_local! {
    static SECONDS: Cell<u32> = const { Cell::new(1) };
    static DATE: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Seconds since the first worker started, plus one, so that 0 can stand for never.
#[inline]
pub fn now() -> u32 {
    SECONDS.get()
}

/// Calls `f` with the value for a `Date` header.
pub fn with_date(f: impl FnOnce(&str)) {
    DATE.with_borrow(|date| f(date));
}

/// Reads the clocks. Each worker calls this every second.
pub fn tick() {
    static BEGAN: OnceLock<Instant> = OnceLock::new();
    // Tokio's clock, which tests can advance.
    let elapsed = tokio::time::Instant::now().into_std().saturating_duration_since(*BEGAN.get_or_init(Instant::now));
    SECONDS.set(u32::try_from(elapsed.as_secs() + 1).unwrap_or(u32::MAX).max(now()));
    DATE.set(httpdate::fmt_http_date(SystemTime::now().max(SystemTime::UNIX_EPOCH)));
}
