//! One parser for each block of the configuration.

pub(crate) mod acl;
pub(crate) mod audit;
pub(crate) mod aws;
mod bounded;
pub(crate) mod certificates;
pub(crate) mod client;
pub(crate) mod consul_api;
pub(crate) mod drain;
pub(crate) mod federation;
pub(crate) mod ingress;
pub(crate) mod join;
pub(crate) mod listeners;
pub(crate) mod log_sinks;
pub(crate) mod otlp;
pub(crate) mod plugins;
pub(crate) mod server;
pub(crate) mod snapshots;
pub(crate) mod tls;
pub(crate) mod top_level;
pub(crate) mod vault;
