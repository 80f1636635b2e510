//! Commands for jobs and what they create: allocations, deployments, evaluations and volumes.

pub mod alloc;
pub mod deployment;
pub mod eval;
mod health;
mod host_volume;
pub mod job;
pub mod placement;
pub mod scaling;
pub mod volume;
