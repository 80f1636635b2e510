//! What the programs report to user space. Nothing here decides where a packet goes.

pub mod edges;
pub mod events;
pub mod metrics;
