//! Which APIs require tokens on this server. Its own settings decide; for an API without one, it follows the servers
//! that have one.

use super::{Caller, Principal};
use catalog::Catalog;
use cluster_state::features;
use model::acl::{AclSettings, Api, ConsulAclMode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Enforcement {
    /// `None` if no server has a setting, as in a cluster of `consul agent`s. Nomad's API is closed then.
    pub nomad: Option<bool>,
    pub consul: ConsulAclMode,
    has_nomad_tokens: bool,
}

impl Enforcement {
    pub(super) fn of(own: AclSettings, catalog: &Catalog) -> Self {
        let AclSettings { nomad, consul } = own.or(catalog.acl().published_settings());
        let as_nomad = if nomad == Some(false) { ConsulAclMode::Disabled } else { ConsulAclMode::Shared };
        // No server has published its settings yet, so any of them may enforce.
        let is_unknown = catalog.feature_level() < features::BASELINE;
        let has_nomad_tokens = nomad.is_none() && (is_unknown || catalog.acl().tokens().next().is_some());
        Self { nomad, consul: consul.unwrap_or(as_nomad), has_nomad_tokens }
    }

    pub fn is_enabled(self, api: Api) -> bool {
        match api {
            Api::Nomad => self.nomad != Some(false),
            Api::Consul => self.consul != ConsulAclMode::Disabled,
        }
    }

    /// Whether a caller of Nomad's API must not get keys, sessions and intentions there, because Consul's API has ACLs
    /// of its own that have not judged the caller.
    pub fn hides_consul_data_from(self, caller: &Caller) -> bool {
        let is_management = caller.principal == Principal::Root || caller.token().is_some_and(|one| one.is_management);
        match self.consul {
            ConsulAclMode::Disabled => false,
            ConsulAclMode::Shared => caller.principal == Principal::Unrestricted,
            ConsulAclMode::Allow | ConsulAclMode::Deny => !is_management,
        }
    }

    /// Whether the API's ACLs also apply to those routes of the other API that affect the whole cluster.
    pub fn guards_cluster(self, api: Api) -> bool {
        match api {
            Api::Nomad => self.nomad.unwrap_or(self.has_nomad_tokens),
            Api::Consul => self.is_enabled(api),
        }
    }
}
