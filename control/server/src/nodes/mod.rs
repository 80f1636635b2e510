//! TODO

pub(crate) mod routing;
pub(crate) mod sessions;
pub(crate) mod status;
pub(crate) mod tunnels;
pub(crate) mod volumes;
