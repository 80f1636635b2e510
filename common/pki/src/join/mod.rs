//! How a machine without a valid certificate establishes trust: by a join token, the cluster secret, or the key of its
//! expired certificate.

pub(crate) mod cluster_secret;
pub(crate) mod fetch_ca;
pub(crate) mod pinning;
pub(crate) mod rejoin;
pub(crate) mod token;
