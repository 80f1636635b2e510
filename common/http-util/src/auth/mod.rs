//! TODO

pub(crate) mod origin;
pub(crate) mod revocation;
pub(crate) mod root_key;
pub(crate) mod token;
