//! Connections from clients: what precedes their requests, HTTP/1 and HTTP/2, and passthrough.

pub(crate) mod accept;
pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod idle;
pub(crate) mod passthrough;
pub(crate) mod preamble;
