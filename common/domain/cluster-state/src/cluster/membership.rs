//! The cluster's servers, the tokens with which machines join, and the settings by which the leader manages servers.

use model::{Index, Role, ServerId, Timestamp};
use std::net::SocketAddr;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerRecord {
    pub id: ServerId,
    pub name: String,
    /// The address of its gRPC listener, as other machines reach it.
    pub rpc_address: SocketAddr,
}

/// A join token. Only the digest of its secret is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    pub digest: [u8; 32],
    pub role: Role,
    pub uses_left: u32,
    pub expires_at: Timestamp,
    /// A digest of the last request that used the token. Its response may have been lost, so repeating it costs no
    /// further use.
    pub last_user: Option<[u8; 32]>,
}

impl JoinToken {
    /// The name by which operators list and revoke the token with this digest.
    pub fn id_of(digest: &[u8; 32]) -> String {
        digest[..8].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Whether the record stands for a revoked node, and is no token. Tokens from the API always expire.
    pub fn marks_revoked_node(&self) -> bool {
        self.role == Role::Agent
            && self.uses_left == 1
            && self.expires_at == Timestamp::NEVER
            && self.last_user.is_none()
    }
}

/// How the leader manages the set of servers. Names and defaults are those of Nomad's autopilot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Autopilot {
    /// Remove servers that have been dead for `dead_server_after_ms`, if the rest can still form a quorum.
    pub cleanup_dead_servers: bool,
    /// A server without contact for longer than this is unhealthy.
    pub last_contact_ms_max: u64,
    /// A server that is more log entries behind than this is unhealthy.
    pub trailing_logs_max: u64,
    /// Clean-up never leaves fewer voters than this.
    pub quorum_min: u32,
    /// How long a learner must be healthy before it may vote.
    pub stabilization_ms: u64,
    /// A server without contact for longer than this is dead.
    pub dead_server_after_ms: u64,
    pub modified_at_index: Index,
}

impl JoinToken {
    pub fn was_last_used_by(&self, user: Option<[u8; 32]>) -> bool {
        user.is_some() && self.last_user == user
    }
}

impl Default for Autopilot {
    fn default() -> Self {
        Self {
            cleanup_dead_servers: true,
            last_contact_ms_max: 200,
            trailing_logs_max: 250,
            quorum_min: 0,
            stabilization_ms: 10_000,
            dead_server_after_ms: 600_000,
            modified_at_index: Index(0),
        }
    }
}
