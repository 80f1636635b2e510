//! Commands for service discovery and traffic.

pub mod catalog;
pub mod config_entry;
pub mod dns;
pub mod exports;
pub mod intention;
mod intention_suggest;
pub mod maint;
pub mod mesh;
pub mod route;
pub mod service;
mod service_name;
