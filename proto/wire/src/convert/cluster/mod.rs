//! TODO

pub(crate) mod acl;
pub(crate) mod ca;
pub(crate) mod chunked_restore;
pub(crate) mod namespace;
pub(crate) mod region;
