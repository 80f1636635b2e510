//! Access rules that the network stack gets from the servers: intentions, and the ACL policy for DNS.

pub mod dns_acl;
pub mod intentions;
