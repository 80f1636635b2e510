//! How `nomad agent` and `consul agent` on one machine share one node.
//!
//! ```text
//! rendezvous -> link: both send an Offer -> roles: both derive who runs the server and who the node -> record
//! ```
//!
//! Each process remembers the other's offer, so that it keeps its role, and the other's ACL settings, while the other
//! is down.

pub mod link;
pub mod offer;
pub mod record;
pub mod rendezvous;
pub mod roles;
