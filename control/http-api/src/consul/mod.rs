//! Consul's API. Agents serve it on a separate port and forward the requests, because some paths have
//! another meaning in Nomad's API. Keys and sessions are the same in both.

pub(crate) mod acl;
pub(crate) mod config;
pub(crate) mod connect;
pub(crate) mod datacenters;
pub(crate) mod discovery;
mod errors;
pub(crate) mod external_nodes;
pub(crate) mod external_services;
pub(crate) mod intentions;
pub(crate) mod kv;
pub(crate) mod operator;
pub(crate) mod params;
pub(crate) mod prepared_queries;
pub(crate) mod register;
mod server_services;
pub(crate) mod sessions;
pub(crate) mod template_fields;
pub(crate) mod txn;
pub(crate) mod ui_summaries;
pub(crate) mod user_events;
mod view;

pub(crate) use view::failing_checks;
