//! What a region copies from its authoritative region: namespaces, policies, roles and global tokens.

use crate::acl::consul::{ConsulPolicy, ConsulRole, ConsulToken};
use crate::acl::{AclPolicy, AclRole, AclToken};
use crate::namespace::Namespace;
use model::ids::PolicyId;
use model::{AccessorId, Index, RoleId};
use std::sync::Arc;

/// The order is that of dependencies: an object refers only to kinds before its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicatedKey {
    Namespace(String),
    Policy(String),
    ConsulPolicy(PolicyId),
    Role(RoleId),
    ConsulRole(RoleId),
    Token(AccessorId),
    ConsulToken(AccessorId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicatedObject {
    Namespace(Arc<Namespace>),
    Policy(Arc<AclPolicy>),
    ConsulPolicy(Arc<ConsulPolicy>),
    Role(Arc<AclRole>),
    ConsulRole(Arc<ConsulRole>),
    Token(Arc<AclToken>),
    ConsulToken(Arc<ConsulToken>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicatedEdit {
    Set(ReplicatedObject),
    Remove(ReplicatedKey),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicationChange {
    /// Changes copies of this region's objects. An edit that conflicts with a local object is left out. Refused while
    /// there are copies of another region.
    Copy { region: String, edits: Vec<ReplicatedEdit> },
    /// Ends the replication. The copies become local objects, but tokens only with `keep_tokens`.
    Release { keep_tokens: bool },
}

/// Which objects are copies, for snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationRecords {
    /// The authoritative region, from its first reply on.
    pub region: Option<String>,
    pub copies: Vec<ReplicatedKey>,
}

/// A message of the stream from the authoritative region. The first ones have all its objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationUpdate {
    pub edits: Vec<ReplicatedEdit>,
    /// Set if the edits so far add up to the authoritative region's state at this index of its log.
    pub complete_at: Option<Index>,
}

impl ReplicatedKey {
    pub fn is_token(&self) -> bool {
        matches!(self, Self::Token(_) | Self::ConsulToken(_))
    }
}

impl ReplicatedObject {
    pub fn key(&self) -> ReplicatedKey {
        match self {
            Self::Namespace(namespace) => ReplicatedKey::Namespace(namespace.name.clone()),
            Self::Policy(policy) => ReplicatedKey::Policy(policy.name.clone()),
            Self::ConsulPolicy(policy) => ReplicatedKey::ConsulPolicy(policy.id),
            Self::Role(role) => ReplicatedKey::Role(role.id),
            Self::ConsulRole(role) => ReplicatedKey::ConsulRole(role.id),
            Self::Token(token) => ReplicatedKey::Token(token.accessor),
            Self::ConsulToken(token) => ReplicatedKey::ConsulToken(token.accessor),
        }
    }

    /// Whether the object is replicated. Local tokens are not, and neither is the policy that every region has built
    /// in.
    pub fn is_global(&self) -> bool {
        match self {
            Self::Token(token) => token.is_global,
            Self::ConsulToken(token) => !token.is_local,
            Self::ConsulPolicy(policy) => !ConsulPolicy::is_built_in(policy.id),
            Self::Namespace(_) | Self::Policy(_) | Self::Role(_) | Self::ConsulRole(_) => true,
        }
    }

    /// The policies and roles that it grants.
    pub fn references(&self) -> Vec<ReplicatedKey> {
        match self {
            Self::Namespace(_) | Self::Policy(_) | Self::ConsulPolicy(_) => Vec::new(),
            Self::Role(role) => role.policies.iter().cloned().map(ReplicatedKey::Policy).collect(),
            Self::ConsulRole(role) => role.grants.policies.iter().copied().map(ReplicatedKey::ConsulPolicy).collect(),
            Self::Token(token) => {
                let roles = token.roles.iter().copied().map(ReplicatedKey::Role);
                let policies = token.policies.iter().cloned().map(ReplicatedKey::Policy);
                roles.chain(policies).collect()
            }
            Self::ConsulToken(token) => {
                let roles = token.roles.iter().copied().map(ReplicatedKey::ConsulRole);
                let policies = token.grants.policies.iter().copied().map(ReplicatedKey::ConsulPolicy);
                roles.chain(policies).collect()
            }
        }
    }

    /// The object without the fields that are only valid in its own region: its indexes, and a token's encrypted
    /// secret.
    #[must_use]
    pub fn portable(&self) -> Self {
        self.with_indexes(Index(0), Index(0))
    }

    /// As [`Self::portable`], with these indexes.
    #[must_use]
    pub fn with_indexes(&self, created_at_index: Index, modified_at_index: Index) -> Self {
        match self {
            Self::Namespace(one) => {
                Self::Namespace(Arc::new(Namespace { created_at_index, modified_at_index, ..Namespace::clone(one) }))
            }
            Self::Policy(one) => {
                Self::Policy(Arc::new(AclPolicy { created_at_index, modified_at_index, ..AclPolicy::clone(one) }))
            }
            Self::ConsulPolicy(one) => {
                let policy = ConsulPolicy { created_at_index, modified_at_index, ..ConsulPolicy::clone(one) };
                Self::ConsulPolicy(Arc::new(policy))
            }
            Self::Role(one) => {
                Self::Role(Arc::new(AclRole { created_at_index, modified_at_index, ..AclRole::clone(one) }))
            }
            Self::ConsulRole(one) => {
                Self::ConsulRole(Arc::new(ConsulRole { created_at_index, modified_at_index, ..ConsulRole::clone(one) }))
            }
            Self::Token(one) => {
                let token = AclToken { created_at_index, modified_at_index, ..AclToken::clone(one) };
                Self::Token(Arc::new(AclToken { sealed_secret: None, ..token }))
            }
            Self::ConsulToken(one) => {
                let token = ConsulToken { created_at_index, modified_at_index, ..ConsulToken::clone(one) };
                Self::ConsulToken(Arc::new(ConsulToken { sealed_secret: None, ..token }))
            }
        }
    }

    pub fn created_at_index(&self) -> Index {
        match self {
            Self::Namespace(one) => one.created_at_index,
            Self::Policy(one) => one.created_at_index,
            Self::ConsulPolicy(one) => one.created_at_index,
            Self::Role(one) => one.created_at_index,
            Self::ConsulRole(one) => one.created_at_index,
            Self::Token(one) => one.created_at_index,
            Self::ConsulToken(one) => one.created_at_index,
        }
    }

    /// The object's name in messages, such as `policy "ci"`.
    pub fn label(&self) -> String {
        let named = |kind: &str, name: &str| format!("{kind} {:?}", name.chars().take(128).collect::<String>());
        match self {
            Self::Namespace(namespace) => named("namespace", &namespace.name),
            Self::Policy(policy) => named("policy", &policy.name),
            Self::ConsulPolicy(policy) => named("Consul policy", &policy.name),
            Self::Role(role) => named("role", &role.name),
            Self::ConsulRole(role) => named("Consul role", &role.name),
            Self::Token(token) => format!("token {}", token.accessor),
            Self::ConsulToken(token) => format!("Consul token {}", token.accessor),
        }
    }
}
