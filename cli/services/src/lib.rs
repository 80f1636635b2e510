//! Client commands for service discovery, traffic and regions, and in [`store`] those for keys, variables and events.

// Replaces `println!` and `eprintln!` by versions that escape control characters.
#[macro_use]
extern crate cli_base;

pub mod address;
pub mod catalog;
pub mod config_entry;
pub mod dns;
mod exports;
pub mod intention;
mod intention_suggest;
pub mod maint;
pub mod mesh;
pub mod region;
pub mod route;
pub mod service;
mod service_name;
pub mod store;
