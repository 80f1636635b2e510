//! TODO

pub(crate) mod alloc;
pub(crate) mod compact_placements;
pub(crate) mod deployment;
pub(crate) mod eval;
pub(crate) mod metrics;
pub(crate) mod settings;
