//! Commands for service discovery and traffic.

pub mod catalog;
mod certificates;
pub mod dns;
pub mod intention;
pub mod maint;
pub mod route;
pub mod service;
