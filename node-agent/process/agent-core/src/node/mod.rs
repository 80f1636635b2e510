//! This machine: the data directory and state file, and the fingerprint with which the node registers.

mod attributes;
pub mod cni_config;
pub mod data_dir;
pub mod description;
pub mod disk_usage;
pub mod driver_set;
pub mod fingerprint;
pub mod host_networks;
pub mod host_resources;
pub mod host_stats;
pub mod kept_settings;
pub mod listeners;
pub mod pressure;
pub mod repairs;
mod resource_users;
pub mod store;

pub use host_networks::for_templates as interface_addresses;
