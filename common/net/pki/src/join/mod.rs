//! How a machine without a valid certificate establishes trust: by a join token, a shared secret, a certificate of
//! another CA, or the key of its expired certificate.

pub(crate) mod certificate_proof;
pub(crate) mod cluster_secret;
pub(crate) mod fetch_ca;
pub(crate) mod pinning;
pub(crate) mod rejoin;
pub(crate) mod secrets;
pub(crate) mod token;
