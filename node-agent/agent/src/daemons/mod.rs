//! TODO

pub(crate) mod ingress;
pub(crate) mod resolver;
pub mod service_mesh;
