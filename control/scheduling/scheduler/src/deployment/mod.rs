//! Rolling updates: how far a deployment may proceed, and when it succeeds or fails.

pub(crate) mod analysis;
pub(crate) mod clock_jump;
pub(crate) mod max_parallel;
pub(crate) mod stage;
pub(crate) mod watcher;
