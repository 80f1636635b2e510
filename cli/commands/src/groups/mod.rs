//! The command groups that join client commands with commands of the daemon.

pub mod config;
pub mod migrate;
pub mod operator;
pub mod server;
