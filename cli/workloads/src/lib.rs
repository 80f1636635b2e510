//! Client commands for jobs and what they create: allocations, deployments, evaluations and volumes.

// Replaces `println!` and `eprintln!` by versions that escape control characters.
#[macro_use]
extern crate cli_base;

pub mod alloc;
pub mod compose;
pub mod deployment;
pub mod eval;
pub mod fmt;
mod health;
mod host_volume;
pub mod image_push;
pub mod job;
mod placement;
pub mod scaling;
pub mod volume;
mod volume_data;
mod volume_recovery;
mod volume_status;
