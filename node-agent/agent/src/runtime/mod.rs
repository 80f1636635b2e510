//! TODO

pub(crate) mod start;
