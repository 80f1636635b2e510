//! The HTTP APIs of running servers.

mod config_entries;
mod conventions;
mod events;
mod guards;
mod keys;
mod node_api;
mod traffic_metrics;
