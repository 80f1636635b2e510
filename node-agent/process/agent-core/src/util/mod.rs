//! Small helpers that depend on nothing else in this crate.

pub mod api_socket;
pub mod clock;
pub mod grpc;
pub mod pulse;
pub mod random;
pub mod system;
pub mod task_exec;
