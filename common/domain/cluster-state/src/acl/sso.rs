//! Auth methods and binding rules, as the cluster stores them. The `sso` crate validates and applies them.

use crate::acl::AclToken;
use crate::acl::consul::ConsulToken;
use model::acl::Api;
use model::ids::BindingRuleId;
use model::{Index, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;

/// An identity provider whose users may log in, and what their tokens are like.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthMethod {
    /// The API that manages the method and whose kind of token it issues. Names are unique for each API.
    pub api: Api,
    pub name: String,
    pub kind: AuthMethodKind,
    pub display_name: String,
    pub description: String,
    /// Used by a login that names no method.
    pub is_default: bool,
    /// Whether it issues global tokens.
    pub is_global: bool,
    /// Whether Consul's API was given `local`, which it then returns, although it is the default.
    pub is_explicitly_local: bool,
    /// Zero, which only Consul's API allows: tokens are valid until their logout.
    pub token_ttl: Duration,
    pub token_name_format: String,
    pub config: AuthConfig,
    /// The client secret, encrypted with the seal key. A public client has none.
    pub sealed_client_secret: Option<Vec<u8>>,
    pub revision: Revision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthMethodKind {
    /// A person signs in at the provider, in a browser.
    Oidc,
    /// A program presents a token that the provider has signed.
    Jwt,
}

/// Where the provider is, and what its tokens must say. An empty text or list is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthConfig {
    pub discovery_url: String,
    pub discovery_ca_pems: Vec<String>,
    pub jwks_url: String,
    pub jwks_ca_pem: String,
    pub public_key_pems: Vec<String>,
    pub client_id: String,
    /// Requested in addition to `openid`.
    pub scopes: Vec<String>,
    pub redirect_uris: Vec<String>,
    pub skips_user_info: bool,
    /// Stored for clients that read it back. PKCE is always used.
    pub is_pkce_requested: bool,
    pub audiences: Vec<String>,
    pub issuers: Vec<String>,
    pub algorithms: Vec<String>,
    /// `None`: the default.
    pub expiration_leeway: Option<Duration>,
    pub not_before_leeway: Option<Duration>,
    pub clock_skew_leeway: Option<Duration>,
    /// From a claim's name or JSON pointer to the name below `value` in selectors.
    pub claim_mappings: BTreeMap<String, String>,
    /// From a claim's name or JSON pointer to the name below `list` in selectors.
    pub list_claim_mappings: BTreeMap<String, String>,
}

/// Grants a role, policy or identity to each login through an auth method that the rule's selector matches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BindingRule {
    pub id: BindingRuleId,
    pub api: Api,
    pub auth_method: String,
    pub description: String,
    /// A filter expression. An empty one matches every login.
    pub selector: String,
    pub bind_type: BindType,
    /// May contain `${value.NAME}`.
    pub bind_name: String,
    /// The variable `Name` of a templated policy. May contain `${value.NAME}`.
    pub bind_variable: String,
    pub revision: Revision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BindType {
    Role,
    Policy,
    /// Only on Nomad's API.
    Management,
    /// A service identity. This and the following exist only on Consul's API.
    Service,
    Node,
    TemplatedPolicy,
}

/// When a record was created and last changed. The catalog sets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revision {
    pub created_at: Timestamp,
    pub modified_at: Timestamp,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// The origin of a token that an auth method has issued.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Login {
    pub auth_method: String,
    /// Who has logged in, as the provider names them.
    pub user: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoginToken {
    Nomad(AclToken),
    Consul(ConsulToken),
}

/// A completed OIDC flow. It is remembered until its state expires, so that the state is good only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UsedFlow {
    pub expires_at: Timestamp,
    /// SHA-256 of the flow's nonce.
    pub digest: [u8; 32],
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SsoChange {
    SetMethod(Box<AuthMethod>),
    /// Also deletes the method's binding rules and the tokens that it has issued.
    DeleteMethod {
        api: Api,
        name: String,
    },
    SetRule(Box<BindingRule>),
    DeleteRule(BindingRuleId),
}

/// All records, for snapshots, in the order of their keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SsoRecords {
    pub methods: Vec<AuthMethod>,
    pub rules: Vec<BindingRule>,
    pub used_flows: Vec<UsedFlow>,
}

impl Revision {
    /// The revision of a record that is not stored yet.
    pub const NONE: Self = Self {
        created_at: Timestamp::NEVER,
        modified_at: Timestamp::NEVER,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    };
}
