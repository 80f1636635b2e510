//! Maps, tables and logic that programs of several hooks use. Nothing here depends on `uplink`, `tc`
//! or `sock`.

pub mod admission;
pub mod attempts;
pub mod backend_cache;
mod barrier;
pub mod dns_answers;
pub mod dns_leases;
pub mod external_addrs;
pub mod firewall;
pub mod flow_table;
pub mod hairpin;
pub mod host_sockets;
pub mod ip;
pub mod lookup;
pub mod maps;
pub mod mtu;
pub mod policy;
pub mod port_interfaces;
pub mod snat;
pub mod telemetry;
pub mod wake;
pub mod wireguard;
