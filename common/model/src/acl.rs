//! ACL tokens, policies and roles, as the cluster stores them. The `acl` crate interprets the rules of a policy.

use crate::ids::{AccessorId, Index, RoleId};
use crate::time::Timestamp;
use std::collections::BTreeSet;

/// An ACL token. Only the digest of its secret is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclToken {
    /// The token's public identifier.
    pub accessor: AccessorId,
    pub digest: [u8; 32],
    pub name: String,
    /// A management token may do everything, so it has neither policies nor roles.
    pub is_management: bool,
    /// Stored for clients that set it. It has no effect, as each region has tokens of its own.
    pub is_global: bool,
    /// Names of policies. One that does not exist grants nothing.
    pub policies: BTreeSet<String>,
    pub roles: BTreeSet<RoleId>,
    pub created_at: Timestamp,
    /// `NEVER`: the token is valid until it is deleted.
    pub expires_at: Timestamp,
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
}

/// All ACL records, for snapshots, in the order of their keys.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct AclRecords {
    pub tokens: Vec<AclToken>,
    pub policies: Vec<AclPolicy>,
    pub roles: Vec<AclRole>,
    /// When the first management token was created; zero before that.
    pub bootstrapped_at: Index,
}

impl AclPolicy {
    /// The name of the policy that applies to requests without a token.
    pub const ANONYMOUS: &str = "anonymous";
}

impl TaskScope {
    /// Whether the task, given with its whole path, is one of them.
    pub fn covers(&self, task: &TaskScope) -> bool {
        let parts = [(&self.job, &task.job), (&self.group, &task.group), (&self.task, &task.task)];
        self.namespace == task.namespace && parts.iter().all(|(wanted, found)| wanted.is_empty() || wanted == found)
    }
}

impl AclToken {
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at != Timestamp::NEVER && self.expires_at <= now
    }
}
