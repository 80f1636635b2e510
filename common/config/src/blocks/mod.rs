//! TODO

pub(crate) mod aws;
pub(crate) mod client;
pub(crate) mod drain;
pub(crate) mod ingress;
pub(crate) mod server;
pub(crate) mod snapshots;
pub(crate) mod tls;
pub(crate) mod vault;
