//! Commands for access control and multi-tenancy.

pub mod acl;
pub mod audit_log;
pub mod namespace;
pub mod quota;
pub mod sso;
