//! The wall clock, and timers for regular work.

use model::Timestamp;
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
