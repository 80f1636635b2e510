//! Commands for servers, nodes and the cluster as a whole.

pub mod agent_info;
pub mod monitor;
pub mod node;
pub mod operator;
pub mod region;
pub mod server;
pub mod status;
pub mod system;
pub mod token;
pub mod top;
pub mod ui;
