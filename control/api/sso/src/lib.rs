//! The decisions of single sign-on: which auth methods are valid, whose tokens are, and what a login gets. The HTTP API
//! talks to providers and stores the results.
//!
//! ```text
//!  oidc: flow ─► provider ─► code ─► ID token ─┐
//!                                              ├─► jwt::verify ─► claims ─► Identity ─► bindings
//!                             a program's JWT ─┘        ▲                                  ▲
//!                                                      keys                          binding rules
//! ```

mod error;
mod fields;
mod identity;
pub mod jwt;
mod keys;
pub mod method;
pub mod oidc;
mod rate;
pub mod rule;
#[cfg(test)]
mod tests;

pub use error::{InvalidInput, LoginError};
pub use identity::{Binding, Identity};
pub use keys::KeySet;
pub use rate::RateLimiter;

/// The claims of a token.
pub type Claims = serde_json::Map<String, serde_json::Value>;
