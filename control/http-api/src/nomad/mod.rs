//! Handlers of Nomad's API, one module per resource.

pub(crate) mod acl;
pub(crate) mod agent;
pub(crate) mod allocations;
pub(crate) mod client;
pub(crate) mod csi_plugins;
pub(crate) mod deployments;
pub(crate) mod enterprise;
pub(crate) mod errors;
pub(crate) mod eval_deletion;
pub(crate) mod evaluations;
pub(crate) mod events;
pub(crate) mod host_volumes;
pub(crate) mod jobs;
pub(crate) mod namespaces;
pub(crate) mod node_pools;
pub(crate) mod nodes;
pub(crate) mod operator;
pub(crate) mod quotas;
pub(crate) mod search;
pub(crate) mod services;
pub(crate) mod status;
pub(crate) mod system;
pub(crate) mod variables;
pub(crate) mod volumes;
