//! The cluster's own PKI: its CA, the certificates of servers, nodes and services, and mutual TLS with them.

pub(crate) mod ca;
pub(crate) mod credentials;
pub(crate) mod details;
pub(crate) mod peer;
pub(crate) mod renewal;
pub(crate) mod seal;
pub(crate) mod service_mesh;
