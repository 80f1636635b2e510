//! The local allocations and containers that have a network namespace, and their addresses.

pub mod containers;
pub mod endpoints;
pub mod ipam;
