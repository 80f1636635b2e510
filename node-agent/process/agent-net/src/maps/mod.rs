//! Writes the BPF maps, and monitors how full they are.

pub mod dns_names;
pub mod publisher;
pub mod usage;
