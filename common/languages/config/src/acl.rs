//! The settings of access control, for servers and agents.

use model::acl::ConsulAclMode;
use std::fmt;
use std::time::Duration;

/// The `acl` block. `None` is a key that no file sets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AclConfig {
    /// Whether Nomad's API requires tokens. `None`: as on the servers that have a setting.
    pub nomad: Option<bool>,
    /// The same for Consul's API.
    pub consul: Option<ConsulAclMode>,
    /// Whether any process of a server's machine that is not a task may create the first management token.
    pub loopback_bootstrap: Option<bool>,
    /// Whether the secrets of new tokens are stored encrypted, so that they can be read back.
    pub store_secrets: Option<bool>,
    /// Limits on the lifetime of those of Nomad's tokens that expire.
    pub token_ttl_min: Option<Duration>,
    pub token_ttl_max: Option<Duration>,
    /// Whether an agent keeps the tokens that were set through its API across restarts.
    pub persist_tokens: Option<bool>,
    pub tokens: ConsulTokens,
    /// The datacenter to which Consul's policies must apply, if it is not the server's: `consul_api.datacenter`.
    pub consul_datacenter: Option<String>,
}

/// The secrets in Consul's `acl.tokens`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ConsulTokens {
    /// Servers create a token with this secret and the policy `global-management`.
    pub initial_management: Option<String>,
    /// For requests to an agent's Consul port that have no token, and for DNS.
    pub default: Option<String>,
    /// Consul's agents present it to their servers. Ours present their certificates instead.
    pub agent: Option<String>,
    /// Gives access to one agent's own routes, without asking a server.
    pub agent_recovery: Option<String>,
    /// For DNS, instead of `default`.
    pub dns: Option<String>,
}

impl AclConfig {
    /// Applies the defaults of meshctl's own files: ACLs are enabled, and `acl.enabled` covers both APIs.
    #[must_use]
    pub fn with_native_defaults(self) -> Self {
        let is_enabled = self.nomad.unwrap_or(true);
        let shared = if is_enabled { ConsulAclMode::Shared } else { ConsulAclMode::Disabled };
        Self { nomad: Some(is_enabled), consul: self.consul.or(Some(shared)), ..self }
    }

    /// Fills the keys that this does not set from `other`.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            nomad: self.nomad.or(other.nomad),
            consul: self.consul.or(other.consul),
            loopback_bootstrap: self.loopback_bootstrap.or(other.loopback_bootstrap),
            store_secrets: self.store_secrets.or(other.store_secrets),
            token_ttl_min: self.token_ttl_min.or(other.token_ttl_min),
            token_ttl_max: self.token_ttl_max.or(other.token_ttl_max),
            persist_tokens: self.persist_tokens.or(other.persist_tokens),
            consul_datacenter: self.consul_datacenter.or(other.consul_datacenter),
            tokens: ConsulTokens {
                initial_management: self.tokens.initial_management.or(other.tokens.initial_management),
                default: self.tokens.default.or(other.tokens.default),
                agent: self.tokens.agent.or(other.tokens.agent),
                agent_recovery: self.tokens.agent_recovery.or(other.tokens.agent_recovery),
                dns: self.tokens.dns.or(other.tokens.dns),
            },
        }
    }

    /// Whether these settings alone make Nomad's API reject requests without a token.
    pub fn protects_nomad_api(&self) -> bool {
        self.nomad == Some(true)
    }

    /// The same for Consul's API.
    pub fn protects_consul_api(&self) -> bool {
        self.consul.is_some_and(ConsulAclMode::denies_by_default)
    }
}

/// Enables or disables ACLs for both APIs.
impl From<bool> for AclConfig {
    fn from(is_enabled: bool) -> Self {
        Self { nomad: Some(is_enabled), ..Self::default() }.with_native_defaults()
    }
}

impl fmt::Debug for ConsulTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsulTokens").finish_non_exhaustive()
    }
}
