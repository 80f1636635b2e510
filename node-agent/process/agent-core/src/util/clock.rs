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

/// Formats a duration for a message, such as `300ms` or `1m 30s`.
pub fn human(duration: Duration) -> impl Display {
    humantime::format_duration(duration)
}
