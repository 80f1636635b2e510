//! Conversions of cluster-wide configuration: ACLs, the certificate authority, namespaces, regions and restores.

pub(crate) mod acl;
mod adoption;
pub(crate) mod audit;
pub(crate) mod ca;
pub(crate) mod chunked_restore;
pub(crate) mod consul_acl;
pub(crate) mod namespace;
pub(crate) mod region;
pub(crate) mod replication;
pub(crate) mod sso;
