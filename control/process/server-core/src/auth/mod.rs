//! Who a caller is and what it may do.
//!
//! | module | authenticates or protects |
//! |---|---|
//! | [`acl`], [`task_identity`] | callers of the HTTP API, by ACL token or workload identity |
//! | [`ca`], `join_token`, `renewal`, [`revocation`] | servers and nodes, by certificate |
//! | `node_scope` | what a node may request for its allocations |
//! | [`workload_identity`], [`connect`], [`leaf`] | tasks and services, towards third parties and each other |
//! | [`variables`] | variables at rest |

pub mod acl;
pub mod api_certificate;
pub mod ca;
pub mod connect;
mod join_token;
pub mod leaf;
pub mod node_scope;
pub mod renewal;
pub mod revocation;
pub mod task_identity;
pub mod variables;
pub mod workload_identity;

pub use ca::Pki;
pub use join_token::{CreateTokenError, TokenRequest};
