//! Counters that `/v1/metrics` exports.

pub mod duties;
pub mod rejections;
pub mod timings;
