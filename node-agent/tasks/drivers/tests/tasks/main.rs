//! Runs real tasks with real supervisors as root: common requirements of all drivers, guarantees of
//! exec, and the death of the agent or a supervisor.

mod builtin;
mod common;
mod conformance;
mod containers;
mod differential;
mod engine_outage;
mod engines;
mod escapes;
mod isolation;
mod java;
mod qemu;
mod recovery;
mod registry;
mod resources;
mod without_cgroup;
