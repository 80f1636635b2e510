//! TODO

pub(crate) mod dns_acl;
pub(crate) mod intentions;
