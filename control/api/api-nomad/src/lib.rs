//! The servers' handlers of Nomad's API, one module per resource. [`routes`] says which path each of them serves, and
//! what it requires of the caller. The JSON types are in the `nomad-api` crate.

pub mod acl;
mod agent;
mod allocations;
mod client;
mod deployments;
mod enterprise;
mod errors;
mod evaluations;
pub mod events;
pub mod jobs;
mod namespaces;
mod node_pools;
mod nodes;
mod operator;
mod quotas;
pub mod routes;
mod search;
mod services;
mod status;
mod system;
mod variables;
mod volumes;
