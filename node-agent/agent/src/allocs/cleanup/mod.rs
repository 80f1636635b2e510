//! TODO

pub(crate) mod gc;
pub(crate) mod leaks;
pub(crate) mod owners;
