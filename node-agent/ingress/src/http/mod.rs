//! Proxying of HTTP requests: routing, retries, headers and bodies.

pub(crate) mod body;
pub(crate) mod exchange;
pub(crate) mod headers;
