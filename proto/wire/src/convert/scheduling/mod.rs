//! Conversions of what the scheduler reads and writes: allocations, evaluations, plans, deployments and settings.

pub(crate) mod alloc;
pub(crate) mod compact_placements;
pub(crate) mod deployment;
pub(crate) mod eval;
pub(crate) mod metrics;
pub(crate) mod settings;
