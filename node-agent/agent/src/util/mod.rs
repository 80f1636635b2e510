//! TODO

pub mod api_socket;
pub(crate) mod backoff;
pub(crate) mod clock;
pub mod random;
pub(crate) mod task_exec;
