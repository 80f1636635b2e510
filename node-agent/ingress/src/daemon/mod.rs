//! The process's main thread: startup and handover, the agent's protocol, and the admin port with its health checks.

pub(crate) mod admin;
pub(crate) mod coordinator;
pub(crate) mod health;
pub(crate) mod process;
pub(crate) mod protocol;
