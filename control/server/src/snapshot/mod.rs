//! TODO

pub(crate) mod file;
pub(crate) mod name;
pub(crate) mod schedule;
pub(crate) mod store;
