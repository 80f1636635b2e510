//! Benchmarks that run the real binary in a lab. The others are in the `benches` of their crates.

pub(crate) mod agent;
pub(crate) mod alb;
pub(crate) mod dns;
pub(crate) mod lab;
