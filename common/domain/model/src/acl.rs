//! Which of the two HTTP APIs require tokens, and which secrets a token may have.

/// Secrets of tokens are never longer than this.
pub const SECRET_BYTES_MAX: usize = 256;

/// One of the two HTTP APIs. meshctl's own routes count as Nomad's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Api {
    Nomad,
    Consul,
}

/// How Consul's API treats requests, from the most permissive mode to the strictest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConsulAclMode {
    Disabled,
    /// Consul's `default_policy = "allow"`: rules decide where they match, and only managing ACLs needs a grant.
    Allow,
    /// Everything needs a grant, and Nomad's rules count too: whoever may read jobs may read their services.
    Shared,
    /// Consul's `default_policy = "deny"`: everything needs a grant in Consul's rules.
    Deny,
}

/// A server's configured ACL mode for each API. `None`: the configuration does not set one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AclSettings {
    pub nomad: Option<bool>,
    pub consul: Option<ConsulAclMode>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    #[error("a secret must have 1 to {SECRET_BYTES_MAX} characters")]
    Length,
    #[error("a secret may contain only printable ASCII characters, without spaces")]
    Characters,
}

impl Api {
    pub fn other(self) -> Self {
        match self {
            Api::Nomad => Api::Consul,
            Api::Consul => Api::Nomad,
        }
    }
}

impl ConsulAclMode {
    pub fn denies_by_default(self) -> bool {
        self >= Self::Shared
    }
}

impl AclSettings {
    /// These settings, with each unset one taken from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self { nomad: self.nomad.or(other.nomad), consul: self.consul.or(other.consul) }
    }

    /// The stricter setting for each API.
    #[must_use]
    pub fn strictest(self, other: Self) -> Self {
        Self { nomad: self.nomad.max(other.nomad), consul: self.consul.max(other.consul) }
    }

    /// These settings, without each one that `other` also sets.
    #[must_use]
    pub fn without(self, other: Self) -> Self {
        Self {
            nomad: self.nomad.filter(|_| other.nomad.is_none()),
            consul: self.consul.filter(|_| other.consul.is_none()),
        }
    }
}

/// Checks a secret that a user has chosen. It must pass through an HTTP header unchanged.
pub fn check_secret(secret: &str) -> Result<(), SecretError> {
    if !(1..=SECRET_BYTES_MAX).contains(&secret.len()) {
        return Err(SecretError::Length);
    }
    if secret.bytes().all(|byte| byte.is_ascii_graphic()) { Ok(()) } else { Err(SecretError::Characters) }
}
