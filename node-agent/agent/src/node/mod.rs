//! This machine: the data directory and state file, and the fingerprint with which the node registers.

mod attributes;
pub(crate) mod cni_config;
pub mod data_dir;
pub mod description;
pub(crate) mod disk_usage;
pub(crate) mod driver_set;
pub mod fingerprint;
pub(crate) mod host_networks;
pub(crate) mod host_resources;
pub(crate) mod host_stats;
pub(crate) mod listeners;
pub mod store;

pub use host_networks::for_templates as interface_addresses;
