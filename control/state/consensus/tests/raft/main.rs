//! Tests of the crate's public interface: the handle with real threads and disks, and the core without either.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test stops at the first surprise")]

mod group;
mod hostile_peers;
mod promises;
