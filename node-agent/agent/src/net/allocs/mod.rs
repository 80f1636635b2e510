//! TODO

pub(crate) mod containers;
pub(crate) mod endpoints;
pub(crate) mod ipam;
