//! The agent's side of the node's daemons: processes that keep serving their last state while the agent is down. Each
//! module starts its daemon through a [`daemon::DaemonClient`] and keeps it up to date.
//!
//! The processes themselves are the crates `resolver`, `ingress` and `connect`.

pub mod ingress;
pub mod resolver;
pub mod service_mesh;
pub mod watchdog;
