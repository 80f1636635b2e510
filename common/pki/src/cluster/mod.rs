//! TODO

pub(crate) mod ca;
pub(crate) mod credentials;
pub(crate) mod peer;
pub(crate) mod renewal;
pub(crate) mod seal;
pub(crate) mod service_mesh;
