//! TODO

pub(crate) mod access_log;
pub(crate) mod stats;
