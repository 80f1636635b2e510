//! Small helpers that depend on nothing else in this crate.

pub mod api_socket;
pub(crate) mod backoff;
pub(crate) mod clock;
pub(crate) mod grpc;
pub mod random;
pub(crate) mod system;
pub(crate) mod task_exec;
