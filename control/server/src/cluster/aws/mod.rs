//! Servers in an Auto Scaling group, which all boot with the same configuration and without a secret.
//!
//! ```text
//!   start:   cluster secret <──> Secrets Manager      the first server generates it
//!   founder: seal key ─────────> Secrets Manager      if there is one already, nobody founds a cluster
//!   leader:  join token, management token ──> Secrets Manager ──> nodes, operators
//!   each:    a voter ──> launch hook;   termination notice ──> leave Raft ──> termination hook
//! ```

pub(crate) mod bootstrap;
pub(crate) mod lifecycle;
pub(crate) mod publish;

use cloud::{AwsClient, Instance, Secret};

/// What a server uses of AWS; by default nothing.
#[derive(Clone, Default)]
pub struct AwsConfig {
    /// Holds the secret that the servers share.
    pub cluster_secret: Option<Secret>,
    /// Holds a copy of the seal key, which also records that the cluster exists.
    pub seal_key: Option<Secret>,
    pub join_token: Option<Secret>,
    pub management_token: Option<Secret>,
    pub instance: Option<Instance>,
}

impl AwsConfig {
    pub fn new(client: &AwsClient, settings: &config::Aws) -> Self {
        let secret = |id: &Option<String>| id.as_deref().map(|id| Secret::new(client, id));
        // Spot notices are for an agent that shares the configuration.
        let hooks = config::Aws { spot_notices: None, ..settings.clone() };
        Self {
            cluster_secret: secret(&settings.cluster_secret),
            seal_key: secret(&settings.seal_key_secret),
            join_token: secret(&settings.join_token_secret),
            management_token: secret(&settings.management_token_secret),
            instance: settings.autoscaling_group.as_ref().map(|_| Instance::new(client, &hooks)),
        }
    }
}
