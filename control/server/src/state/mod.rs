//! TODO

pub(crate) mod evals;
pub(crate) mod events;
#[cfg(test)]
pub(crate) mod fixtures;
pub(crate) mod watch;
