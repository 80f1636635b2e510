//! Commands for access control and multi-tenancy.

pub mod acl;
pub mod namespace;
pub mod quota;
