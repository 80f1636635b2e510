//! Access rules that the network stack gets from the servers: intentions, egress policies, and the ACL policy for DNS.

pub mod dns_acl;
pub mod egress;
pub mod intentions;
pub mod mesh;
