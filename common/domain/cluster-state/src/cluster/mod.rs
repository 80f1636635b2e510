//! Cluster-wide records: servers, the certificate authority, signing keys, quotas and links to other regions.

pub mod audit;
pub mod ca;
pub mod left_node;
pub mod membership;
pub mod quota;
pub mod region;
pub mod signing_key;
