//! Consul's tokens, policies and roles. They are stored apart from Nomad's and count only on Consul's API, so whoever
//! manages them gains nothing on Nomad's.

use crate::acl::sso::Login;
use model::ids::PolicyId;
use model::{AccessorId, Index, RoleId, Timestamp};
use uuid::Uuid;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsulToken {
    pub accessor: AccessorId,
    /// SHA-256 of the secret.
    pub digest: [u8; 32],
    /// The secret, encrypted with the seal key, if the server that created the token stores secrets.
    pub sealed_secret: Option<Vec<u8>>,
    pub description: String,
    pub grants: Grants,
    pub roles: Vec<RoleId>,
    /// If set, the regions that replicate from this one do not get it.
    pub is_local: bool,
    /// Set if an auth method has issued the token.
    pub login: Option<Box<Login>>,
    pub created_at: Timestamp,
    /// `NEVER`: the token is valid until it is deleted.
    pub expires_at: Timestamp,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsulPolicy {
    pub id: PolicyId,
    pub name: String,
    pub description: String,
    /// The rules as the user wrote them.
    pub rules: String,
    /// Where the policy applies; empty: everywhere.
    pub datacenters: Vec<String>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsulRole {
    pub id: RoleId,
    pub name: String,
    pub description: String,
    pub grants: Grants,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// What a token or a role grants. A link to a policy that has been deleted grants nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants {
    pub policies: Vec<PolicyId>,
    pub identities: Vec<Identity>,
}

/// A policy that is derived from a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    pub kind: IdentityKind,
    /// The name of the service or node. Empty for a template that takes no name.
    pub name: String,
    /// The datacenters in which the identity applies. Empty: all of them.
    pub datacenters: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IdentityKind {
    Service,
    Node,
    /// A templated policy, such as `builtin/dns`.
    Template(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsulAclChange {
    /// Adds the first token with the policy `global-management`. Refused the second time.
    Bootstrap(ConsulToken),
    AddToken(ConsulToken),
    /// Changes a token's description, grants and roles; everything else stays.
    UpdateToken(ConsulToken),
    DeleteTokens(Vec<AccessorId>),
    SetPolicy(ConsulPolicy),
    DeletePolicy(PolicyId),
    SetRole(ConsulRole),
    DeleteRole(RoleId),
}

/// All of Consul's records, for snapshots, in the order of their ids. Built-in ones are included once they are changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsulAclRecords {
    pub tokens: Vec<ConsulToken>,
    pub policies: Vec<ConsulPolicy>,
    pub roles: Vec<ConsulRole>,
    /// When the first management token was created; zero before that.
    pub bootstrapped_at: Index,
}

/// The index of built-in records that nobody has changed. Clients take zero for a missing record.
const BUILT_IN_INDEX: Index = Index(1);

impl ConsulToken {
    /// The token of requests that have none.
    pub const ANONYMOUS: AccessorId = AccessorId(Uuid::from_u128(2));
    /// The anonymous token's secret, which is well known.
    pub const ANONYMOUS_SECRET: &str = "anonymous";

    /// The anonymous token of a new cluster. No secret has its digest.
    pub fn anonymous() -> Self {
        Self {
            accessor: Self::ANONYMOUS,
            digest: [0; 32],
            sealed_secret: None,
            description: "Anonymous Token".to_owned(),
            grants: Grants::default(),
            roles: Vec::new(),
            is_local: false,
            login: None,
            created_at: Timestamp::NEVER,
            expires_at: Timestamp::NEVER,
            created_at_index: BUILT_IN_INDEX,
            modified_at_index: BUILT_IN_INDEX,
        }
    }

    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at != Timestamp::NEVER && self.expires_at <= now
    }
}

impl ConsulPolicy {
    pub const GLOBAL_MANAGEMENT: PolicyId = PolicyId(Uuid::from_u128(1));
    pub const GLOBAL_READ_ONLY: PolicyId = PolicyId(Uuid::from_u128(2));

    /// Whether every cluster has this policy. Only the name and the description of such a policy can be changed.
    pub fn is_built_in(id: PolicyId) -> bool {
        id == Self::GLOBAL_MANAGEMENT || id == Self::GLOBAL_READ_ONLY
    }

    /// The built-in policies of a new cluster.
    pub fn all_built_in() -> [Self; 2] {
        let description = "Builtin Policy that grants unlimited read-only access to all components";
        let read_only = Self::built_in(Self::GLOBAL_READ_ONLY, "builtin/global-read-only", description, "read");
        [Self::global_management(), read_only]
    }

    pub fn global_management() -> Self {
        let description = "Builtin Policy that grants unlimited access";
        Self::built_in(Self::GLOBAL_MANAGEMENT, "global-management", description, "write")
    }

    fn built_in(id: PolicyId, name: &str, description: &str, verb: &str) -> Self {
        let unnamed = ["acl", "keyring", "mesh", "operator", "peering"].map(|rule| format!("{rule} = \"{verb}\"\n"));
        let named = ["agent", "event", "key", "node", "query", "session"]
            .map(|rule| format!("{rule}_prefix \"\" {{\n  policy = \"{verb}\"\n}}\n"));
        let services = format!("service_prefix \"\" {{\n  policy     = \"{verb}\"\n  intentions = \"{verb}\"\n}}\n");
        Self {
            id,
            name: name.to_owned(),
            description: description.to_owned(),
            rules: unnamed.concat() + &named.concat() + &services,
            datacenters: Vec::new(),
            created_at_index: BUILT_IN_INDEX,
            modified_at_index: BUILT_IN_INDEX,
        }
    }
}

impl Grants {
    pub fn global_management() -> Self {
        Self { policies: vec![ConsulPolicy::GLOBAL_MANAGEMENT], identities: Vec::new() }
    }
}
