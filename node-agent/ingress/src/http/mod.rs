//! TODO

pub(crate) mod body;
pub(crate) mod exchange;
pub(crate) mod headers;
