//! Client commands for servers, nodes and the cluster as a whole, and the import of data from Nomad and Consul.

// Replaces `println!` and `eprintln!` by versions that escape control characters.
#[macro_use]
extern crate cli_base;

pub mod agent_info;
pub mod image;
pub mod import;
pub mod monitor;
pub mod node;
pub mod operator;
pub mod server;
pub mod status;
pub mod system;
pub mod token;
pub mod top;
pub mod ui;
