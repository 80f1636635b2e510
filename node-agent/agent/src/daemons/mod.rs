//! The agent's side of the node's daemons: processes that keep serving their last state while the agent is down. Each
//! module starts its daemon through a [`drivers::daemon::DaemonClient`] and keeps it up to date.
//!
//! The DNS resolver's process is in `resolver`, too; the other two are the crates `ingress` and `connect`.

pub(crate) mod ingress;
pub(crate) mod resolver;
pub mod service_mesh;
