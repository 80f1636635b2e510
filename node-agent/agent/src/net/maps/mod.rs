//! TODO

pub(crate) mod dns_names;
pub(crate) mod publisher;
pub(crate) mod usage;
