//! The servers' handlers of Consul's API. [`routes`] says which path each of them serves, and what it requires of the
//! caller. The JSON types are in the `consul-api` crate.
//!
//! Agents serve this API on a separate port and forward the requests, because some paths have another meaning in
//! Nomad's API. Keys and sessions are the same in both.

mod acl;
mod config;
mod connect;
pub mod datacenters;
pub mod discovery;
mod errors;
mod external_nodes;
mod intentions;
mod kv;
mod operator;
mod params;
mod prepared_queries;
mod register;
pub mod routes;
mod sessions;
mod txn;
mod user_events;
