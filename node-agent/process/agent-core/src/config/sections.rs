//! Sections of the configuration. Each belongs to one subsystem, which gets only that section.

use config::{Aws, DrainOnShutdown, LeaveOn};
use tokio::sync::oneshot;

pub use vault::VaultConfig;

/// What a node needs to join a cluster.
#[derive(Clone, Debug)]
pub struct JoinConfig {
    /// The node's name.
    pub name: String,
    /// RPC addresses of servers, as `host:port` or cloud queries.
    pub servers: Vec<String>,
    pub token: Option<String>,
    pub secrets: pki::JoinSecrets,
}

/// Asks the server of this node to join the cluster of another one.
#[derive(Debug)]
pub struct JoinRequest {
    /// As `host:port`.
    pub address: String,
    /// The error is the message for the client.
    pub reply: oneshot::Sender<Result<(), String>>,
}

/// Where the join token comes from, and when the node drains itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LifecycleConfig {
    pub aws: Aws,
    pub drain_on_shutdown: Option<DrainOnShutdown>,
    pub leave_on: LeaveOn,
}
