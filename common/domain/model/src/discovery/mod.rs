//! Service discovery beyond jobs: services that are registered through Consul's API, the servers' built-in services,
//! and prepared queries.

pub mod builtin;
pub mod external;
pub mod node_service;
pub mod prepared_query;
pub mod validation;
pub mod verbatim;
