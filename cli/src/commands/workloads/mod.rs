//! TODO

pub(crate) mod alloc;
pub(crate) mod deployment;
pub(crate) mod eval;
pub(crate) mod job;
pub(crate) mod scaling;
pub(crate) mod volume;
