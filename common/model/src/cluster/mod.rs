//! Cluster-wide configuration: the certificate authority, quotas and links to other regions.

pub mod audit;
pub mod ca;
pub mod quota;
pub mod region;
