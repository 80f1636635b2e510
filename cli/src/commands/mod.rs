//! TODO

pub(crate) mod access;
pub(crate) mod args;
pub(crate) mod cluster;
#[cfg(test)]
pub(crate) mod docs_tests;
pub(crate) mod help;
pub(crate) mod services;
pub(crate) mod spec_file;
pub(crate) mod store;
pub(crate) mod tools;
pub(crate) mod unsupported;
pub(crate) mod workloads;
