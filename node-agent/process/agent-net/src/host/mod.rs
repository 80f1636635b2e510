//! The node's own network namespace: firewall rules, ports in use, host networks and loopback.

pub mod firewall;
pub mod loopback;
pub mod masquerade;
pub mod networks;
pub mod ports;
pub mod saved_ports;
pub mod saved_settings;
