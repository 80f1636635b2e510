//! Client commands for access control and multi-tenancy.

// Replaces `println!` and `eprintln!` by versions that escape control characters.
#[macro_use]
extern crate cli_base;

pub mod acl;
pub mod audit_log;
pub mod namespace;
pub mod quota;
pub mod sso;
