//! Clients and servers that put traffic through a lab, and count what arrives.

pub mod dns;
pub mod echo;
pub mod http_load;
pub mod kv_writes;
pub mod probe;
pub mod same_port;
pub mod xdp_loop;
