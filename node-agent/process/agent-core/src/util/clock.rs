//! The wall clock, timers for periodic work, and durations in messages.

use model::Timestamp;
use std::fmt::Display;
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior, interval};

pub fn now() -> Timestamp {
    Timestamp(drivers::now_ns())
}

/// An interval whose first tick comes after one period. Late ticks postpone the following ones.
pub fn every(period: Duration) -> Interval {
    let mut interval = interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval.reset();
    interval
}

/// Formats the beginning of something that lasts, such as `since 2025-03-01T12:00:00Z (1m 30s)`.
pub fn since(start: Timestamp) -> String {
    let at = std::time::UNIX_EPOCH + start.since(Timestamp(0));
    let elapsed = Duration::from_secs(now().since(start).as_secs());
    format!("since {} ({})", humantime::format_rfc3339_seconds(at), human(elapsed))
}

/// Formats a duration for a message, such as `300ms` or `1m 30s`.
pub fn human(duration: Duration) -> impl Display {
    humantime::format_duration(duration)
}
