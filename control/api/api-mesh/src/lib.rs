//! The servers' handlers of `/v1/mesh/`, which neither Nomad nor Consul has, and those of single sign-on, the metrics
//! and the web interface. [`routes`] says which path each of them serves, and what it requires of the caller.

mod addresses;
mod audit_log;
mod autoscaling;
mod cluster_routes;
mod external_services;
mod health;
mod image_tags;
mod images;
mod imports;
mod job_routes;
mod join_tokens;
mod lists;
mod login;
pub mod metrics;
mod mtls;
mod nodes;
mod placement;
mod recovery;
mod regions;
pub mod routes;
mod traffic;
mod ui;
