//! Handlers of `/v1/mesh/`: routes that neither Nomad nor Consul has. Those for external services are in
//! [`crate::consul::external_services`].

pub(crate) mod access;
pub(crate) mod audit_log;
pub(crate) mod health;
pub(crate) mod imports;
pub(crate) mod jobs;
pub(crate) mod join_tokens;
pub(crate) mod lists;
pub(crate) mod mtls;
pub(crate) mod nodes;
pub(crate) mod placement;
pub(crate) mod regions;
pub(crate) mod routes;
pub(crate) mod traffic;
