//! The HTTP server: listening, TLS, limits on connections and request bodies, and compression.

pub(crate) mod body_timeout;
pub(crate) mod compression;
pub(crate) mod connection_info;
pub(crate) mod connections;
pub(crate) mod escape_ids;
pub(crate) mod listener;
pub(crate) mod options;
pub(crate) mod tls;
pub(crate) mod unix_socket;
