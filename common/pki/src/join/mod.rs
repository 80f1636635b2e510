//! TODO

pub(crate) mod cluster_secret;
pub(crate) mod fetch_ca;
pub(crate) mod pinning;
pub(crate) mod rejoin;
pub(crate) mod token;
