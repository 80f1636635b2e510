//! TODO

pub(crate) mod catalog;
pub(crate) mod dns;
pub(crate) mod intention;
pub(crate) mod maint;
pub(crate) mod route;
pub(crate) mod service;
