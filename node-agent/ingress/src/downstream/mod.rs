//! TODO

pub(crate) mod activity;
pub(crate) mod passthrough;
pub(crate) mod preamble;
