//! Request authentication: where tokens are found, the local root key, cross-origin checks and revocation.

pub mod local_peer;
pub(crate) mod origin;
pub(crate) mod revocation;
pub(crate) mod root_key;
pub(crate) mod token;
