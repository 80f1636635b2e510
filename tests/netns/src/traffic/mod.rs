//! TODO

pub mod dns;
pub mod echo;
pub mod http_load;
pub mod kv_writes;
pub mod same_port;
pub mod xdp_loop;
