//! Which servers, nodes and regions belong to the cluster: joining, leaving, and links to other clusters.
//!
//! This runs on every server. What only the leader does about membership is in [`crate::leader`], and creating a new
//! cluster is in `startup`.

pub mod acl_replication;
pub(crate) mod aws;
pub(crate) mod clock_check;
pub(crate) mod enrollment;
pub(crate) mod introduction;
pub(crate) mod join;
pub(crate) mod join_client;
pub mod members;
pub mod membership;
pub(crate) mod multiregion;
pub(crate) mod old_peers;
pub(crate) mod peer_join;
pub mod regions;
mod server_tunnel;
pub(crate) mod trust;
