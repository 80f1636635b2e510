//! Handlers of `/v1/mesh/`: routes that neither Nomad nor Consul has. Those for external services are in
//! [`crate::consul::external_services`].

pub(crate) mod jobs;
pub(crate) mod join_tokens;
pub(crate) mod nodes;
pub(crate) mod placement;
pub(crate) mod regions;
