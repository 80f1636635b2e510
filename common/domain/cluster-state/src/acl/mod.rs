//! ACL tokens, policies and roles, as the cluster stores them. The `acl` crate interprets the rules of a policy.

pub mod consul;
pub mod replication;
pub mod sso;

use crate::acl::consul::{ConsulAclChange, ConsulAclRecords};
use crate::acl::replication::{ReplicationChange, ReplicationRecords};
use crate::acl::sso::{Login, LoginToken, SsoChange, SsoRecords, UsedFlow};
use model::acl::AclSettings;
use model::{AccessorId, Index, RoleId, ServerId, Timestamp};
use std::collections::BTreeSet;
use std::time::Duration;

/// An ACL token of Nomad's kind. It is valid on both APIs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclToken {
    /// The token's public identifier.
    pub accessor: AccessorId,
    /// SHA-256 of the secret.
    pub digest: [u8; 32],
    /// The secret, encrypted with the seal key, if the server that created the token stores secrets.
    pub sealed_secret: Option<Vec<u8>>,
    pub name: String,
    /// A management token may do everything, so it has neither policies nor roles.
    pub is_management: bool,
    /// Whether the token is copied to the regions that replicate from this one.
    pub is_global: bool,
    /// Names of policies. One that does not exist grants nothing.
    pub policies: BTreeSet<String>,
    pub roles: BTreeSet<RoleId>,
    pub created_at: Timestamp,
    /// `NEVER`: the token is valid until it is deleted.
    pub expires_at: Timestamp,
    /// The lifetime that the token was created with, for clients that read it back; zero if none was given.
    pub ttl: Duration,
    /// Set if an auth method has issued the token.
    pub login: Option<Box<Login>>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclPolicy {
    pub name: String,
    pub description: String,
    /// The rules as the user wrote them.
    pub rules: String,
    /// The tasks whose identities have the policy without naming it.
    pub tasks: Option<TaskScope>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// A set of tasks in a namespace. An empty `job`, `group` or `task` is a wildcard.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct TaskScope {
    pub namespace: String,
    pub job: String,
    pub group: String,
    pub task: String,
}

/// A named group of policies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclRole {
    pub id: RoleId,
    pub name: String,
    pub description: String,
    pub policies: BTreeSet<String>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AclChange {
    /// Adds the first management token. Refused the second time.
    Bootstrap(AclToken),
    AddToken(AclToken),
    /// Changes a token's name, policies and roles; its secret, kind and expiry stay.
    UpdateToken {
        accessor: AccessorId,
        name: String,
        policies: BTreeSet<String>,
        roles: BTreeSet<RoleId>,
    },
    /// Like `UpdateToken`, and also changes whether it is a management token.
    RetypeToken(AclToken),
    /// Deletes expired or revoked tokens.
    DeleteTokens(Vec<AccessorId>),
    SetPolicy(AclPolicy),
    DeletePolicy {
        name: String,
    },
    SetRole(AclRole),
    DeleteRole {
        id: RoleId,
    },
    Consul(ConsulAclChange),
    /// Records a server's settings, for the servers that have none of their own. An API for which it has none keeps
    /// the earlier one: after a reboot, `consul agent` may run the server until `nomad agent` has started, too.
    PublishSettings {
        server: ServerId,
        settings: AclSettings,
    },
    Sso(SsoChange),
    /// Adds the token of a login, unless its flow has been used before.
    Login {
        flow: Option<UsedFlow>,
        token: Box<LoginToken>,
    },
    Replicate(ReplicationChange),
}

/// All ACL records, for snapshots, in the order of their keys.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct AclRecords {
    pub tokens: Vec<AclToken>,
    pub policies: Vec<AclPolicy>,
    pub roles: Vec<AclRole>,
    /// When the first management token was created; zero before that.
    pub bootstrapped_at: Index,
    pub consul: ConsulAclRecords,
    /// The ACL settings that each server has published.
    pub settings: Vec<(ServerId, AclSettings)>,
    pub sso: SsoRecords,
    pub replication: ReplicationRecords,
    /// The tokens that only a restore has removed, oldest first. A later snapshot may bring them back.
    pub displaced: Vec<AccessorId>,
}

impl AclPolicy {
    /// The name of the policy that applies to requests without a token.
    pub const ANONYMOUS: &str = "anonymous";
}

impl TaskScope {
    /// Whether the scope includes this task, whose namespace, job, group and name must all be set.
    pub fn covers(&self, task: &TaskScope) -> bool {
        let parts = [(&self.job, &task.job), (&self.group, &task.group), (&self.task, &task.task)];
        self.namespace == task.namespace && parts.iter().all(|(wanted, found)| wanted.is_empty() || wanted == found)
    }
}

impl AclToken {
    /// A management token that does not expire. The catalog sets its creation time and indexes.
    pub fn management(accessor: AccessorId, digest: [u8; 32], name: String) -> Self {
        Self {
            accessor,
            digest,
            sealed_secret: None,
            name,
            is_management: true,
            is_global: false,
            policies: BTreeSet::new(),
            roles: BTreeSet::new(),
            created_at: Timestamp::NEVER,
            expires_at: Timestamp::NEVER,
            ttl: Duration::ZERO,
            login: None,
            created_at_index: Index(0),
            modified_at_index: Index(0),
        }
    }

    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at != Timestamp::NEVER && self.expires_at <= now
    }
}
