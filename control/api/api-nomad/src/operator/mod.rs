//! Nomad's `/v1/operator/` routes.

pub(crate) mod autopilot;
pub(crate) mod ca;
mod exposure;
pub(crate) mod keyring;
pub(crate) mod raft;
pub(crate) mod scheduler;
pub(crate) mod snapshot;
