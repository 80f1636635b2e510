//! Workload identities, which the servers sign, and access to Vault, to which tasks log in with one of them.

use std::time::Duration;

/// A JSON web token that names the task for which it was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadIdentity {
    /// Unique within the task.
    pub name: String,
    /// The `aud` claim.
    pub audience: Vec<String>,
    /// `None`: the token does not expire.
    pub ttl: Option<Duration>,
    /// Set the token as an environment variable of the task.
    pub env: bool,
    /// The file with the token, relative to the task's directory. `None`: there is no file.
    pub file: Option<String>,
    pub on_change: OnNewToken,
}

/// Access to Vault. The node logs in there with the identity [`WorkloadIdentity::VAULT`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VaultAccess {
    /// The role to log in with. Empty: the node's configuration or Vault decides.
    pub role: String,
    /// Vault's namespace. Empty: the one in the node's configuration.
    pub namespace: String,
    /// Set the Vault token as an environment variable of the task.
    pub env: bool,
    /// Write the Vault token to `secrets/vault_token`.
    pub file: bool,
    pub on_change: OnNewToken,
    /// Do not renew the Vault token.
    pub may_expire: bool,
}

/// Values that a task's configuration refers to as `${secret.NAME.KEY}`. They are read when the task starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskSecret {
    pub name: String,
    pub provider: SecretProvider,
    pub path: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretProvider {
    Vault,
    /// The cluster's own variables.
    Variables,
}

impl SecretProvider {
    /// Every provider, with its name in job files.
    pub const ALL: [(Self, &'static str); 2] = [(Self::Vault, "vault"), (Self::Variables, "nomad")];
}

/// How the task is notified when one of its tokens is replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OnNewToken {
    Noop,
    Restart,
    /// Sends this signal, given by its full name.
    Signal(String),
}

impl WorkloadIdentity {
    /// The identity that a block without a name describes. It is for the cluster's own API.
    pub const DEFAULT: &str = "default";
    pub const DEFAULT_AUDIENCE: &str = "nomadproject.io";
    /// The identity for Vault.
    pub const VAULT: &str = "vault_default";
    /// The identity of a task with a native service of the mesh. No job can declare it, because of the dot.
    pub const NATIVE: &str = "connect.native";
    pub const TTL_MIN: Duration = Duration::from_secs(10);

    /// An identity that the task itself does not see.
    pub fn named(name: &str, audience: &[&str], ttl: Option<Duration>) -> Self {
        Self {
            name: name.to_owned(),
            audience: audience.iter().map(|text| (*text).to_owned()).collect(),
            ttl,
            env: false,
            file: None,
            on_change: OnNewToken::Noop,
        }
    }

    /// The environment variable with the token.
    pub fn variable(&self) -> String {
        match self.name.as_str() {
            Self::DEFAULT => "NOMAD_TOKEN".to_owned(),
            Self::NATIVE => "CONSUL_HTTP_TOKEN".to_owned(),
            name => format!("NOMAD_TOKEN_{name}"),
        }
    }

    /// Where the file of an identity is unless the job says otherwise.
    pub fn default_file(name: &str) -> String {
        match name {
            Self::DEFAULT => "secrets/nomad_token".to_owned(),
            name => format!("secrets/nomad_{name}.jwt"),
        }
    }

    /// Whether the tokens have a consumer: the task or, for Vault, the node.
    pub fn has_effect(&self) -> bool {
        self.env || self.file.is_some() || self.name == Self::VAULT
    }
}

impl Default for VaultAccess {
    fn default() -> Self {
        Self {
            role: String::new(),
            namespace: String::new(),
            env: true,
            file: true,
            on_change: OnNewToken::Restart,
            may_expire: false,
        }
    }
}
