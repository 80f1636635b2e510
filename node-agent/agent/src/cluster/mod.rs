//! TODO

pub mod client;
pub mod discovery;
pub mod enroll;
pub(crate) mod probes;
pub mod routing;
pub mod session;
pub(crate) mod tunnels;
