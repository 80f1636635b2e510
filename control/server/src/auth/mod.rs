//! TODO

pub(crate) mod acl;
pub(crate) mod connect;
pub(crate) mod renewal;
pub(crate) mod revocation;
pub(crate) mod task_identity;
pub(crate) mod variables;
pub(crate) mod workload_identity;
