//! Connections from clients: the PROXY header and ClientHello, passthrough, and timeouts.

pub(crate) mod activity;
pub(crate) mod passthrough;
pub(crate) mod preamble;
