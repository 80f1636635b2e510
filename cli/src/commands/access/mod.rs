//! TODO

pub(crate) mod acl;
pub(crate) mod namespace;
pub(crate) mod quota;
